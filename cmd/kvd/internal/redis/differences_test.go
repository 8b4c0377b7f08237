package redis

import "testing"

// TestErrorsTakePrecedenceAsInRedis covers commands that are invalid in two ways.
func TestErrorsTakePrecedenceAsInRedis(t *testing.T) {
	eachWay(t, func(t *testing.T, d *Server) {
		story(t, dial(t, d), `
			HSET h f v => :1
			SET s v => +OK
			GETEX absent EX 0 => nil
			GETEX absent EX => -ERR syntax error
			GETEX h EX 0 => -`+string(errType)+`
			GETEX s EX 0 => -ERR invalid expire time in 'getex' command
			INCRBYFLOAT h x => -`+string(errType)+`
			DELEX h IFEQ v => -ERR Key should be of string type if conditions are specified`)
	})
}
