package frontendtest

import (
	"cmp"
	"fmt"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/client"
)

// operationsAtOne returns writes at ONE, each of which reads its keys back at ONE. Redis and memcached
// have no consistency level per request.
func operationsAtOne() (all []operation) {
	read, write := client.ReadOptions{Level: client.One}, client.WriteOptions{Level: client.One}
	add := func(p protocol, title, like string, send func(t *trial, _ request) reply) {
		for _, bucket := range []string{siblingsBucket, lwwBucket} {
			o := newOperation(viaRedis, like)
			o.protocol, o.title, o.bucket, o.send, o.hasSeveralTags = p, title, bucket, send, true
			all = append(all, o)
		}
	}
	for _, method := range []goMethod{
		{"Put and Get", "GET a => 7", func(g goCall) (string, error) {
			_, putErr := g.Put(g.ctx, g.a, g.value("7"), write)
			v, err := g.Get(g.ctx, g.a, read)
			return fmt.Sprintf("%s", v.All), cmp.Or(putErr, err)
		}},
		{"PutAll and GetEach", "MGET a b => a=7 b=8", func(g goCall) (string, error) {
			var f found
			err := g.PutAll(g.ctx, g.pairs("7", "8"), write, func(int) {})
			g.GetEach(g.ctx, [][]byte{g.a, g.b}, read, func(i int, v client.Values, err error) {
				f.note(fmt.Sprintf("%s=%s", keyNames[i], v.All), err)
			})
			return f.result(err)
		}},
	} {
		add(viaGo, method.name, method.like, func(t *trial, _ request) reply { return t.goCall(t.via).run(method) })
	}
	add(viaHTTP, "PUT and GET", "GET a => 7", func(t *trial, _ request) reply {
		if r := t.callHTTP("PUT /v1/kv/@a?w=1 7"); r.outcome != executed {
			return r
		}
		return t.callHTTP("GET /v1/kv/@a?r=1")
	})
	return all
}

func TestLastNodeServesRequestsAtOne(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	inMatrix(t, false, func(m *matrix) {
		var trials []*trial
		for _, o := range operationsAtOne() {
			for offset := networkTick; offset < 2*faultTime; offset = min(2*offset, offset+time.Second) {
				for firstOwner := range 3 {
					trials = append(trials, m.newTrial(o, firstOwner, 1, "during the fault", offset))
				}
			}
		}
		m.strike(nodeFault{strike: func(m *matrix) { m.crash(victim); m.crash(2) }}, trials, (*trial).succeed)
		m.recover()
	})
}
