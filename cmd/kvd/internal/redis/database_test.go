package redis

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/replication/access"
	"kvd/replication/client"
	"kvd/replication/ring"
)

func TestDatabasesAreSeparate(t *testing.T) {
	storetest.EachStore(t, func(t *testing.T, o Options) {
		d := start(t, o, storetest.NewUsers(t))
		story(t, dial(t, d), `
			SET k zero => +OK
			SELECT 1 => +OK
			GET k => nil
			MSET k one @kvd/db2/k nested => +OK
			SELECT 32 => -ERR DB index is out of range
			SELECT -1 => -ERR DB index is out of range
			SELECT x => -ERR value is not an integer or out of range
			KEYS k* => *["k"]
			SCAN 0 MATCH @* => *["0" *["@kvd/db2/k"]]
			DBSIZE => :2
			COPY k k DB 10 => :1
			COPY k k DB 1 => -ERR source and destination objects are the same
			COPY k k DB 32 => -ERR DB index is out of range
			SELECT 10 => +OK
			GET k => "one"
			RESET => +RESET
			GET k => "zero"
			KEYS * => *["k"]
			KEYS @kvd/db1/* => *[]
			DBSIZE => :1
			GET @kvd/db1/k => "one"
			SET @kvd/db3/k old => +OK
			DEL k @kvd/db3/k => :2
			FLUSHDB => +OK
			SET k zero => +OK
			SELECT 10 => +OK
			FLUSHDB => +OK
			GET k => nil`)
		v, err := o.Store.Get(context.Background(), []byte("atomic/@kvd/db1/k"), client.ReadOptions{})
		if err != nil || string(v.All[0]) != "one" {
			t.Errorf("the stored key: %q, %v", v.All, err)
		}
		story(t, dial(t, d), `
			SELECT 5 => +OK
			FLUSHALL => +OK
			SELECT 1 => +OK
			GET k => nil
			SELECT 0 => +OK
			GET k => nil`)
	})
}

// Versions without SELECT accepted every key in database 0.
func TestKeysWrittenBeforeDatabasesRemainAccessible(t *testing.T) {
	storetest.EachStore(t, func(t *testing.T, o Options) {
		for _, key := range []string{"client", "db0/k", "db01/k", "db16/k", "db1", "db1/k"} {
			_, err := o.Store.Put(t.Context(), []byte("atomic/@kvd/"+key), []byte("v"), client.WriteOptions{})
			if err != nil {
				t.Fatal(err)
			}
		}
		story(t, dial(t, start(t, o, storetest.NewUsers(t))), `
			EXISTS @kvd/client @kvd/db0/k @kvd/db01/k @kvd/db16/k @kvd/db1 => :5
			DBSIZE => :5
			KEYS @kvd/c* => *["@kvd/client"]
			SET @kvd/client w => +OK
			SELECT 1 => +OK
			KEYS * => *["k"]
			COPY k renamed DB 0 => :1
			SELECT 0 => +OK
			GET renamed => "v"`)
	})
}

func TestSelectAppliesToTheRestOfAPipeline(t *testing.T) {
	eachWay(t, func(t *testing.T, d *Server) {
		c := dial(t, d)
		for _, tc := range [][2]string{
			{"SET k 0;SELECT 1;SET k 1;SELECT 99;GET k;RESET;GET k",
				`+OK +OK +OK -ERR DB index is out of range "1" +RESET "0"`},
			{"MULTI;SELECT 1;GET k;DISCARD;GET k", `+OK +QUEUED +QUEUED +OK "0"`},
			{"MULTI;SELECT 1;GET;EXEC;GET k", `+OK +QUEUED -ERR wrong number of arguments for 'get' command -` +
				string(errAborted) + ` "0"`},
			{"MULTI;GET k;SELECT 2;DBSIZE;SELECT 1;GET k;EXEC;GET k",
				`+OK +QUEUED +QUEUED +QUEUED +QUEUED +QUEUED *["0" +OK :0 +OK "1"] "1"`},
			{"WATCH k;SET k 2;MULTI;SELECT 0;EXEC;GET k", `+OK +OK +OK +QUEUED nil array "2"`},
		} {
			c.Send(strings.ReplaceAll(tc[0], ";", "\r\n") + "\r\n")
			var got []string
			for range strings.SplitSeq(tc[0], ";") {
				got = append(got, c.reply())
			}
			if all := strings.Join(got, " "); all != tc[1] {
				t.Errorf("%s\n  is %s\nwant %s", tc[0], all, tc[1])
			}
		}
	})
}

func TestGrantOnOneDatabase(t *testing.T) {
	storetest.EachStore(t, func(t *testing.T, o Options) {
		users := storetest.NewUsers(t).Enable()
		users.Change(access.Change{Do: access.GrantRights, Name: "stranger",
			Grants: []access.Grant{{Prefix: []byte("atomic/@kvd/db1/"), Rights: access.Read | access.Write}}})
		story(t, dialAs(t, start(t, o, users), "stranger"), `
			SET k v => `+noKey+`
			DBSIZE => -`+string(errNoListPermission)+`
			MULTI => +OK
			SELECT 1 => +QUEUED
			KEYS * => +QUEUED
			EXEC => *[+OK *[]]
			SET k v => +OK
			KEYS * => *["k"]
			DBSIZE => :1
			COPY k k DB 2 => `+noKey+`
			SELECT 10 => +OK
			GET k => `+noKey+`
			KEYS * => -`+string(errNoListPermission))
	})
}

func TestDatabaseKeepsHashTags(t *testing.T) {
	for db := range frontend.Database(frontend.Databases) {
		key := db.StoredKey([]byte("a{tag}b"))
		want := "tag"
		if db.IsOnePartition() {
			want = fmt.Sprint(db)
		}
		if got := frontend.DatabaseOf(key); string(ring.Tag(key)) != want || got != db {
			t.Errorf("database %d: %q is in database %d", db, key, got)
		}
	}
}
