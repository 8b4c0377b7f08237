package web

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvd/internal/connlimit"
	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/cmd/kvd/internal/jsonform"
	"kvd/lsm/budget"
	"kvd/replication/access"
	"kvd/replication/client"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

type changeLine struct {
	jsonform.ValuesJSON
	Deleted   bool           `json:"deleted"`
	Partition ring.Partition `json:"partition"`
}

// feedLine is any line of a change feed, with the ID of its event.
type feedLine struct {
	changeLine
	jsonform.BatchEndJSON
	failure
	id string
}

// pipeListener connects clients without sockets, so that the server's timeouts use simulated time.
// A pipe has no buffer, so the server blocks as soon as a client stops reading.
type pipeListener struct {
	fixedAddr
	conns  chan net.Conn
	closed context.Context
	close  context.CancelFunc
}

func (l *pipeListener) Close() error { l.close(); return nil }

func (l *pipeListener) Accept() (net.Conn, error) {
	select {
	case conn := <-l.conns:
		return conn, nil
	case <-l.closed.Done():
		return nil, net.ErrClosed
	}
}

// feedServer is a front end on a store whose bucket atomic has a change feed.
type feedServer struct {
	*Server
	t        *testing.T
	users    *storetest.Users
	listener *pipeListener
}

const (
	feedTarget   = "/v1/changes?prefix=atomic/a/"
	feedWatchers = 4 // the limit of a feedServer
)

func eachFeedServer(t *testing.T, test func(t *testing.T, f *feedServer)) {
	storetest.EachStoreWithFakeTime(t, func(t *testing.T, o frontend.Options) {
		change := ring.Change{Do: ring.Configure, Settings: ring.Settings{ring.FeedSetting("atomic"): "1h"}}
		_, err := o.Store.(interface {
			MembersOrSelf(context.Context, *ring.Change, bool) (wire.ClusterMembers, error)
		}).MembersOrSelf(t.Context(), &change, false)
		if err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second)
		f := &feedServer{t: t, users: storetest.NewUsers(t).Enable(),
			listener: &pipeListener{conns: make(chan net.Conn)}}
		f.listener.closed, f.listener.close = context.WithCancel(t.Context())
		f.Server = New(Options{Store: o.Store, Logger: o.Logger, Auth: f.users.Auth(),
			Memory: budget.NewMemory(16 << 20), Connections: connlimit.NewPool(2*feedWatchers, 1<<30)})
		f.Server.listener = &connlimit.HTTPListener{Listener: f.listener, Pool: f.o.Connections, Memory: f.o.Memory}
		f.Start()
		defer f.Close()
		test(t, f)
	})
}

func (f *feedServer) put(key, value string) {
	f.t.Helper()
	if _, err := f.o.Store.Put(f.t.Context(), []byte(key), []byte(value), client.WriteOptions{}); err != nil {
		f.t.Fatal(err)
	}
}

// feedClient is one request of the user "reader".
type feedClient struct {
	net.Conn
	t        *testing.T
	response *http.Response
	body     *bufio.Reader
}

// send sends a request, and returns when the server has nothing more to do for it at the moment.
func (f *feedServer) send(target string, headers ...string) *feedClient {
	near, far := net.Pipe()
	f.t.Cleanup(func() { near.Close() })
	f.listener.conns <- far
	headers = append(headers, "Host: localhost", "Authorization: "+bearer("reader"))
	fmt.Fprintf(near, "GET %s HTTP/1.1\r\n%s\r\n\r\n", target, strings.Join(headers, "\r\n"))
	synctest.Wait()
	return &feedClient{Conn: near, t: f.t}
}

func (c *feedClient) expect(status int) *feedClient {
	c.t.Helper()
	var err error
	if c.response, err = http.ReadResponse(bufio.NewReader(c), nil); err != nil {
		c.t.Fatal(err)
	}
	c.body = bufio.NewReader(c.response.Body)
	if c.response.StatusCode != status {
		line, _ := c.body.ReadString('\n')
		c.t.Fatalf("status %d, want %d: %s", c.response.StatusCode, status, line)
	}
	return c
}

// next returns the next line of a batch, or the next event of a stream.
func (c *feedClient) next() (l feedLine) {
	c.t.Helper()
	text, err := c.body.ReadString('\n')
	if c.response.Header.Get("Content-Type") == eventsType {
		if id, hasID := strings.CutPrefix(text, "id: "); hasID {
			l.id = strings.TrimSpace(id)
			text, err = c.body.ReadString('\n')
		}
		if end, _ := c.body.ReadString('\n'); end != "\n" || !strings.HasPrefix(text, "data: ") {
			c.t.Fatalf("invalid event %.100q, %q: %v", text, end, err)
		}
		text = strings.TrimPrefix(text, "data: ")
	}
	if err != nil || json.Unmarshal([]byte(text), &l) != nil {
		c.t.Fatalf("invalid line %.100q: %v", text, err)
	}
	return l
}

// batch reads a batch, and returns its last line and a summary of the others.
func (c *feedClient) batch() (summary string, end feedLine) {
	c.t.Helper()
	for end = c.next(); end.Cursor == "" && end.Error == ""; end = c.next() {
		switch {
		case end.id != "":
			c.t.Errorf("an event within a batch has the ID %s", end.id)
		case end.Reset != nil:
			summary += fmt.Sprintf("reset %d;", len(end.Reset))
		case end.Partition != ring.PartitionOf([]byte(*end.Key)):
			c.t.Errorf("%s is not in partition %d", *end.Key, end.Partition)
		case end.Deleted:
			summary += *end.Key + " deleted;"
		default:
			summary += fmt.Sprintf("%s=%.9s;", *end.Key, *end.Value)
		}
	}
	return summary, end
}

// want reads a batch with the given summary, and returns its last line.
func (c *feedClient) want(summary string) feedLine {
	c.t.Helper()
	got, end := c.batch()
	if got != summary || end.Error != "" {
		c.t.Fatalf("got %q, want %q; error %q, obstacle %q", got, summary, end.Error, end.Obstacle)
	}
	return end
}

// catchUp reads a stream until it is current, and returns the last line.
func (c *feedClient) catchUp(summary string) (end feedLine) {
	c.t.Helper()
	var all, one string
	for !end.Current && end.Error == "" {
		one, end = c.batch()
		all += one
	}
	if all != summary || end.Error != "" {
		c.t.Fatalf("got %q, want %q; error %q", all, summary, end.Error)
	}
	return end
}

// stall opens a stream, and stops reading within the first value, which must be large.
func (f *feedServer) stall() {
	f.t.Helper()
	c := f.send(feedTarget + "&stream").expect(200)
	if _, err := c.body.Discard(100 << 10); err != nil {
		f.t.Fatal(err)
	}
	if synctest.Wait(); f.o.Memory.Metrics().UsedBytes == 0 {
		f.t.Error("a batch that is being sent holds no memory")
	}
}

func TestChangesAreReturnedInBatches(t *testing.T) {
	eachFeedServer(t, func(t *testing.T, f *feedServer) {
		f.put("atomic/a/k", "1")
		all, end := f.send(feedTarget).expect(200).batch()
		if len(end.Reset) != ring.Partitions {
			t.Errorf("the first batch resets %d partitions", len(end.Reset))
		}
		for one := ""; !end.Current; all += one {
			one, end = f.send(feedTarget + "&wait=0&cursor=" + end.Cursor).expect(200).batch()
		}
		if !strings.HasPrefix(all, "atomic/a/k=1;") {
			t.Errorf("the first batches have %q", all)
		}
		began := time.Now()
		end = f.send(feedTarget + "&wait=60s&cursor=" + end.Cursor).expect(200).want("")
		if waited := time.Since(began); waited < maxWait || waited > maxWait+time.Second || !end.Current {
			t.Errorf("after %v: %+v", waited, end)
		}
		began = time.Now()
		waiting := f.send(feedTarget + "&wait=30&cursor=" + end.Cursor)
		f.put("atomic/b/k", "other")
		if _, err := f.o.Store.Delete(t.Context(), []byte("atomic/a/k"), client.WriteOptions{}); err != nil {
			t.Fatal(err)
		}
		if end = waiting.expect(200).want("atomic/a/k deleted;"); end.Reset != nil || time.Since(began) > time.Second {
			t.Errorf("after %v: %+v", time.Since(began), end)
		}
		for _, bad := range []string{"&wait=61s", "&wait=-1s", "&wait=", "&wait=1s&stream", "&stream=2", "&limit=1",
			"&cursor=!", "&cursor=AAAA", "&cursor=AAAA&stream", "k&cursor=" + end.Cursor} {
			f.send(feedTarget + bad).expect(http.StatusBadRequest).Close()
		}
	})
}

func TestEventStreamResumesAndOutlivesTimeouts(t *testing.T) {
	eachFeedServer(t, func(t *testing.T, f *feedServer) {
		f.put("atomic/a/k", "a\r\n\nb")
		c := f.send(feedTarget, "Accept: "+eventsType).expect(200)
		end := c.catchUp("reset 1024;atomic/a/k=a\r\n\nb;")
		for began := time.Now(); time.Since(began) < 2*responseTimeout; {
			last := time.Now()
			if end = c.want(""); end.id != end.Cursor || time.Since(last) > 31*time.Second {
				t.Fatalf("a heartbeat after %v: %+v", time.Since(last), end)
			}
		}
		f.put("atomic/a/k", "2")
		end = c.want("atomic/a/k=2;")
		c.Close()
		f.put("atomic/a/new", "3")
		f.send(feedTarget+"&stream&cursor=AAAA", "Last-Event-ID: "+end.id).expect(200).want("atomic/a/new=3;")
	})
}

func TestRevocationEndsAWatch(t *testing.T) {
	eachFeedServer(t, func(t *testing.T, f *feedServer) {
		stream := f.send(feedTarget + "&stream").expect(200)
		end := stream.catchUp("reset 1024;")
		waiting := f.send(feedTarget + "&wait=30s&cursor=" + end.Cursor)
		f.users.Change(access.Change{Do: access.RevokeRights, Name: "reader",
			Grants: []access.Grant{{Prefix: []byte("atomic/a/"), Rights: access.Read}}})
		f.put("atomic/a/k", storetest.Secret)
		waiting.expect(http.StatusForbidden)
		if got, end := stream.batch(); got != "" || !strings.Contains(end.Error, "permission denied") {
			t.Errorf("%q, %+v", got, end)
		}
		if rest, err := io.ReadAll(stream.body); len(rest) > 0 || err != nil {
			t.Errorf("the stream ends with %q, %v", rest, err)
		}
	})
}

func TestWatchersAreBoundedAndEndAtShutdown(t *testing.T) {
	eachFeedServer(t, func(t *testing.T, f *feedServer) {
		f.put("atomic/a/k", strings.Repeat("v", 500<<10))
		var streams []*feedClient
		var end feedLine
		for range feedWatchers - 1 {
			c := f.send(feedTarget + "&stream").expect(200)
			end = c.catchUp("reset 1024;atomic/a/k=vvvvvvvvv;")
			streams = append(streams, c)
		}
		waiting := f.send(feedTarget + "&wait=30s&cursor=" + end.Cursor)
		if used := f.o.Memory.Metrics().UsedBytes; used != 0 {
			t.Errorf("waiting watchers hold %d bytes", used)
		}
		f.send(feedTarget + "&stream").expect(http.StatusServiceUnavailable).Close()
		f.send(feedTarget + "&wait=1s").expect(http.StatusServiceUnavailable).Close()
		f.send(feedTarget).expect(200).Close()
		streams[0].Close()
		synctest.Wait()
		f.stall() // it takes the free slot

		began, done := time.Now(), make(chan error)
		go func() { done <- f.Shutdown(t.Context()) }()
		waiting.expect(http.StatusServiceUnavailable)
		if _, end := streams[1].batch(); end.Error != frontend.ErrorText(client.ErrDraining) {
			t.Errorf("%+v", end)
		}
		if err := <-done; err != nil || time.Since(began) > 2*time.Second {
			t.Errorf("the shutdown took %v: %v", time.Since(began), err)
		}
	})
}

func TestSlowWatcherIsDisconnected(t *testing.T) {
	eachFeedServer(t, func(t *testing.T, f *feedServer) {
		f.put("atomic/a/k", strings.Repeat("v", 500<<10))
		for _, isMemoryShort := range []bool{false, true} {
			f.stall()
			time.Sleep(listTimeout / 2)
			if isMemoryShort {
				other := f.o.Memory.NewAccount(nil)
				other.Charge(f.o.Memory.Limit() - f.o.Memory.Metrics().UsedBytes)
				needy := f.o.Memory.NewAccount(nil)
				_ = needy.Reserve(t.Context(), 1)
				needy.Close()
				other.Close()
			} else {
				time.Sleep(listTimeout)
			}
			synctest.Wait()
			if used := f.o.Memory.Metrics().UsedBytes; used != 0 || len(f.watchers.slots) != 0 {
				t.Errorf("short of memory: %v; the watcher still holds its slot or %d bytes", isMemoryShort, used)
			}
		}
	})
}
