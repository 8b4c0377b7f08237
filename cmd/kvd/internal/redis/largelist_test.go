package redis

import (
	"strconv"
	"testing"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/hashpages"
	"kvd/cmd/kvprove/testform"
	"kvd/replication/client"
)

func TestListGrowsBeyondOneValue(t *testing.T) {
	testform.Slow(t)
	eachServer(t, func(t *testing.T, c *terminal, o frontend.Options) {
		const width = 400
		for at := 0; at < 4000; at += 500 {
			args := []string{"RPUSH", "{t}l"}
			for i := range 500 {
				args = append(args, padded(at+i, width))
			}
			c.send(args...)
		}
		v, err := o.Store.Get(t.Context(), []byte("atomic/{t}l"), client.ReadOptions{})
		if err != nil || !hashpages.IsRoot(v.All[0]) {
			t.Fatalf("the list has no pages: %v", err)
		}

		payload, _ := strconv.Unquote(c.do("DUMP {t}l"))
		c.send("RESTORE", "{t}restored", "0", payload)
		story(t, c, `
			EXPIREAT {t}l 4000000000 => :1
			LPUSH {t}l b a => :4002
			LINSERT {t}l AFTER `+padded(2000, width)+` a => :4003
			LSET {t}l 3000 a => +OK
			RPUSH {t}l a z => :4005
			LPOS {t}l a COUNT 0 => *[:0 :2003 :3000 :4003]
			LPOS {t}l a RANK -2 => :3000
			COPY {t}l {t}copy => :1
			RENAME {t}copy {t}moved => +OK
			LREM {t}l -3 a => :3
			LINDEX {t}l 2003 => "`+padded(2001, width)+`"
			LMOVE {t}l {t}restored RIGHT LEFT => "z"
			LRANGE {t}restored 0 1 => *["z" "`+padded(0, width)+`"]
			LLEN {t}restored => :4001
			LTRIM {t}l 1 2999 => +OK
			RPOP {t}l 2 => *["`+padded(2998, width)+`" "`+padded(2996, width)+`"]
			LTRIM {t}l 0 0 => +OK
			LRANGE {t}l 0 -1 => *["b"]
			EXPIRETIME {t}l => :4000000000
			TYPE {t}moved => +list
			LRANGE {t}moved 3000 3000 => *["a"]
			HGET {t}moved a => -`+string(errType))
	})
}
