package formats

import (
	"bufio"
	"bytes"
	"fmt"
	"maps"
	"math"
	"math/big"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/collection"
	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/hashpages"
	"kvd/cmd/kvd/internal/rdb"
	"kvd/cmd/kvprove/testform"
)

// realServer is a Redis or Valkey process that serves clients only on a Unix socket.
type realServer struct {
	t    *testing.T
	dir  string
	conn net.Conn
	in   *bufio.Reader
}

func forEachServer(t *testing.T, test func(t *testing.T, program string)) {
	for _, program := range []string{"redis-server", "valkey-server"} {
		t.Run(program, func(t *testing.T) {
			if _, err := exec.LookPath(program); err != nil {
				t.Skipf("%s is not in PATH", program)
			}
			test(t, program)
		})
	}
}

func startServer(t *testing.T, program string, args ...string) *realServer {
	dir, err := os.MkdirTemp("", "kvd") // the path of a socket has to be short
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	socket := filepath.Join(dir, "socket")
	cmd := exec.Command(program, append([]string{"--port", "0", "--bind", "127.0.0.1", "--unixsocket", socket,
		"--dir", dir, "--save", "", "--logfile", "log"}, args...)...)
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
	})
	s := &realServer{t: t, dir: dir}
	s.await("the socket", func() bool {
		s.conn, err = net.Dial("unix", socket)
		return err == nil
	})
	t.Cleanup(func() { s.conn.Close() })
	s.in = bufio.NewReader(s.conn)
	return s
}

func (s *realServer) await(what string, isDone func() bool) {
	for end := time.Now().Add(time.Minute); !isDone(); time.Sleep(10 * time.Millisecond) {
		if time.Now().After(end) {
			log, _ := os.ReadFile(filepath.Join(s.dir, "log"))
			s.t.Fatalf("no sign of %s:\n%s", what, log)
		}
	}
}

// try sends a command and returns its reply, which must be one line or a string of one line.
func (s *realServer) try(words ...string) string {
	request := fmt.Appendf(nil, "*%d\r\n", len(words))
	for _, w := range words {
		request = fmt.Appendf(request, "$%d\r\n%s\r\n", len(w), w)
	}
	_, err := s.conn.Write(request)
	line := "$"
	for err == nil && line[0] == '$' {
		line, err = s.in.ReadString('\n')
	}
	if err != nil {
		s.t.Fatal(err)
	}
	return strings.TrimSpace(line)
}

func (s *realServer) do(words ...string) string {
	reply := s.try(words...)
	if reply[0] == '-' {
		s.t.Fatalf("%s: %s", words[0], reply)
	}
	return reply
}

func (s *realServer) open(name string) *Dump {
	content, err := os.ReadFile(filepath.Join(s.dir, name))
	if err != nil {
		s.t.Fatal(err)
	}
	d, err := OpenDump(s.t.Context(), name, bytes.NewReader(content), bufio.NewReader(bytes.NewReader(content)))
	if err != nil {
		s.t.Fatal(err)
	}
	return d
}

// boundaryValues returns strings and integers around every size at which an encoding changes. The
// ranges include the sizes at which an entry reaches the boundary together with its header.
func boundaryValues() (values []string) {
	random := rand.NewChaCha8([32]byte{1})
	sizes := []int{1<<21 - 7, 1<<21 - 6, 1<<21 - 5} // a listpack entry of 2,097,151 bytes
	for _, boundary := range []int{8, 20, 1 << 6, 1 << 7, 254, 1 << 12, 1 << 14, 1 << 16} {
		for size := boundary - 8; size <= boundary+2; size++ {
			sizes = append(sizes, size)
		}
	}
	for _, size := range sizes {
		incompressible := make([]byte, size)
		_, _ = random.Read(incompressible)
		values = append(values, string(incompressible), strings.Repeat("x", size))
	}
	for _, width := range []uint{0, 7, 8, 12, 13, 15, 16, 23, 24, 31, 32, 63, 64} {
		for offset := int64(-1); offset <= 1; offset++ {
			n := new(big.Int).Lsh(big.NewInt(1), width)
			n.Add(n, big.NewInt(offset))
			values = append(values, n.String(), "-"+n.String())
		}
	}
	return append(values, "12", "13", "007", "+1", "1 ", "1.0")
}

// storedData sends data to a server, and records the pairs that an import of it must write.
type storedData struct {
	server *realServer
	want   map[string]string
}

func (d *storedData) set(key, value string) {
	d.server.do("SET", key, value)
	d.want["b/"+key] = string(frontend.Text([]byte(value), 0))
}

func (d *storedData) setHash(key, encoding string, hash map[string]string, order []string) {
	command := []string{"HSET", key}
	for _, name := range order {
		command = append(command, name, hash[name])
	}
	d.create(encoding, command)
	var fields []hashpages.Field
	for _, name := range slices.Sorted(maps.Keys(hash)) {
		fields = append(fields, hashpages.Field{Name: []byte(name), Value: []byte(hash[name])})
	}
	_ = hashpages.Pairs(hashpages.HashKind, []byte("b/"+key), fields, func(key, value []byte) error {
		d.want[string(key)] = string(value)
		return nil
	})
}

// create sends a command that creates a key, and checks the encoding that the server has chosen.
func (d *storedData) create(encoding string, command []string) {
	d.server.do(command...)
	if got := d.server.do("OBJECT", "ENCODING", command[1]); !strings.Contains(encoding, got) {
		d.server.t.Fatalf("%s has the encoding %s, want %s", command[1], got, encoding)
	}
}

// setCollections stores names, which are distinct, as a set, a list and a sorted set. Each is also
// created from a payload of kvd, which the server must load as the same value.
func (d *storedData) setCollections(key, setEncoding, sortedEncoding string, names []string) {
	scores := []float64{0, 1, -1.5, 1e300, 1 << 40, 0.1, math.Inf(1), math.Inf(-1)}
	var fields []hashpages.Field
	var list [][]byte
	var members []collection.Member
	add := []string{"ZADD", key + " zset"}
	for i, name := range names {
		score := scores[i%len(scores)]
		fields, list = append(fields, hashpages.Field{Name: []byte(name)}), append(list, []byte(name))
		members = append(members, collection.Member{Score: score, Name: []byte(name)})
		add = append(add, fmt.Sprint(score), name)
	}
	slices.SortFunc(fields, func(a, b hashpages.Field) int { return bytes.Compare(a.Name, b.Name) })
	d.create(setEncoding, append([]string{"SADD", key + " set"}, names...))
	d.create("listpack quicklist", append([]string{"RPUSH", key + " list"}, names...))
	d.create(sortedEncoding, add)
	d.server.do("RESTORE", key+" restored set", "0", string(rdb.DumpFields(hashpages.SetKind, fields)))
	d.server.do("RESTORE", key+" restored list", "0", string(rdb.DumpList(list)))
	d.server.do("RESTORE", key+" restored zset", "0", string(rdb.DumpSortedSet(members)))
	for _, prefix := range []string{"b/" + key, "b/" + key + " restored"} {
		_ = hashpages.Pairs(hashpages.SetKind, []byte(prefix+" set"), fields, func(key, value []byte) error {
			d.want[string(key)] = string(value)
			return nil
		})
		storedList := collection.EncodeList(list)
		storedMembers := collection.EncodeSortedSet(members)
		d.want[prefix+" list"], d.want[prefix+" zset"] = string(storedList), string(storedMembers)
	}
}

func TestRealServerWithEveryEncodingOfCollections(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "one goroutine")
	forEachServer(t, func(t *testing.T, program string) {
		d := storedData{startServer(t, program, "--list-compress-depth", "1"), map[string]string{}}
		for _, integers := range [][]string{{"1", "-32768"}, {"1", "-32769"}, {"-1", "9223372036854775807"}} {
			d.setCollections(integers[1], "intset", compactEncodings, integers)
		}
		d.setCollections("short", "listpack hashtable", compactEncodings, strings.Split("a,,-7,c,d,e,f,007", ","))
		values := slices.DeleteFunc(boundaryValues(), func(v string) bool { return len(v) > 1<<15 })
		slices.Sort(values)
		d.setCollections("boundaries", "hashtable", "skiplist", slices.Compact(values))
		d.check()
	})
}

// check compares the import of a new dump with the data.
func (d *storedData) check() {
	t := d.server.t
	d.server.do("SAVE")
	dump := d.server.open("dump.rdb")
	missing := maps.Clone(d.want)
	err := dump.Read(t.Context(), "b/", func(it Pair) error {
		if want, ok := missing[string(it.Key)]; !ok || want != string(it.Value) {
			t.Errorf("%.40q is %.40q (%d bytes), want %.40q (%d bytes)", it.Key, it.Value, len(it.Value), want,
				len(want))
		}
		delete(missing, string(it.Key))
		return nil
	}, func(_, reason string, _ bool) { t.Errorf("skipped %s", reason) })
	if err != nil || len(missing) > 0 || dump.Partial() != "" {
		t.Errorf("%v, %d of %d pairs are missing, partial: %q", err, len(missing), len(d.want), dump.Partial())
	}
}

// compactEncodings has the name of the compact encoding since Redis 7, and before it.
const compactEncodings = "listpack or ziplist"

func TestRealServerAtSizeBoundaries(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "one goroutine")
	forEachServer(t, func(t *testing.T, program string) {
		s := startServer(t, program, "--hash-max-ziplist-value", "8000000")
		d := storedData{s, map[string]string{}}
		values := boundaryValues()
		for _, encoding := range []string{compactEncodings, "hashtable"} {
			for i, v := range values {
				d.setHash(fmt.Sprint(encoding, " value ", i), encoding, map[string]string{"a": v, "b": "after"},
					[]string{"a", "b"})
				d.setHash(fmt.Sprint(encoding, " name ", i), encoding, map[string]string{v: "v", "last": "after"},
					[]string{v, "last"})
			}
			s.do("CONFIG", "SET", "hash-max-ziplist-entries", "0")
		}
		for i, v := range values {
			d.set(fmt.Sprint("string ", i), v)
			if len(v) < 1<<15 {
				d.set(v, "key")
			}
		}
		d.check()
		s.do("CONFIG", "SET", "rdbcompression", "no")
		d.check()
	})
}

func TestRealServerAtCountBoundaries(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "one goroutine")
	forEachServer(t, func(t *testing.T, program string) {
		s := startServer(t, program)
		d := storedData{s, map[string]string{}}
		add := func(encoding string, count int) {
			hash := map[string]string{}
			for i := range count {
				hash[strconv.Itoa(i)] = strconv.Itoa(-i)
			}
			d.setHash(fmt.Sprint(encoding, count), encoding, hash, slices.Sorted(maps.Keys(hash)))
		}
		s.do("CONFIG", "SET", "hash-max-ziplist-entries", "0")
		for _, count := range []int{1, 63, 64, 1<<14 - 1, 1 << 14, 1<<15 - 1, 1 << 15, 1<<15 + 1} {
			add("hashtable", count)
		}
		// A compact encoding counts names and values in 16 bits. Building such a hash takes a server
		// quadratic time, whereas it converts a hash table in linear time when it loads one.
		d.check()
		s = startServer(t, program, "--dir", s.dir, "--hash-max-ziplist-entries", "40000")
		s.await("the end of loading", func() bool { return s.try("DBSIZE") == ":8" })
		if got := s.do("OBJECT", "ENCODING", "hashtable32769"); !strings.Contains(compactEncodings, got) {
			t.Fatalf("the loaded hash has the encoding %s", got)
		}
		s.dir = d.server.dir
		d.server = s
		d.check()
	})
}

func TestRealServerWithFieldTTLsAndArrays(t *testing.T) {
	testform.Slow(t)
	forEachServer(t, func(t *testing.T, program string) {
		s := startServer(t, program, "--hash-max-ziplist-value", "64")
		if strings.Contains(s.try("HEXPIRE"), "unknown command") {
			t.Skip("the server has no field TTLs")
		}
		// The replies of these commands are arrays, which do cannot read.
		onField := func(words ...string) {
			s.do(append([]string{"EVAL", "return #redis.call(unpack(ARGV))", "0"}, words...)...)
		}
		var want []string
		end := time.Now().Add(2 * time.Second)
		for name, value := range map[string]string{"compact": "v", "table": strings.Repeat("v", 65)} {
			for _, state := range []string{"expired", "persisted", "pending"} {
				s.do("HSET", name+state, "a", value, "b", "2")
			}
			onField("HPEXPIREAT", name+"expired", fmt.Sprint(end.UnixMilli()), "FIELDS", "1", "b")
			onField("HEXPIRE", name+"pending", "1000", "FIELDS", "1", "b")
			onField("HEXPIRE", name+"persisted", "1000", "FIELDS", "1", "b")
			onField("HPERSIST", name+"persisted", "FIELDS", "1", "b")
			stored := "\x00kvd\x00h\x01a" + string(rune(len(value))) + value
			want = append(want, fmt.Sprintf("%q=%q", "b/"+name+"expired", stored),
				fmt.Sprintf("%q=%q", "b/"+name+"persisted", stored+"\x01b\x012"),
				name+"pending: kvd does not support the type hash with field TTLs true")
		}
		if s.try("ARSET", "array", "5", "text", "1", "3.5", strings.Repeat("long", 20))[0] != '-' {
			s.do("ARINSERT", "array", "more")
			want = append(want, "array: kvd does not support the type array true")
		}
		s.do("SAVE")
		time.Sleep(time.Until(end))

		content, _ := os.ReadFile(filepath.Join(s.dir, "dump.rdb"))
		slices.Sort(want)
		if got, _, err := readDump(bytes.NewReader(content)); err != nil || !slices.Equal(got, want) {
			t.Errorf("%v\n%s\nwant\n%s", err, strings.Join(got, "\n"), strings.Join(want, "\n"))
		}
	})
}

func TestRealServerWritesPartOfDataSet(t *testing.T) {
	testform.Slow(t)
	forEachServer(t, func(t *testing.T, program string) {
		s := startServer(t, program, "--appendonly", "yes")
		s.do("SET", "later", "v")
		bases, _ := filepath.Glob(filepath.Join(s.dir, "appendonlydir", "*.base.rdb")) // since Redis 7
		for _, base := range bases {
			content, _ := os.ReadFile(base)
			if _, _, err := readDump(bytes.NewReader(content)); !strings.Contains(fmt.Sprint(err), "append-only") {
				t.Errorf("the base of an append-only file: %v", err)
			}
		}
		if len(bases) == 0 {
			t.Skip("the server is older than Redis 7")
		}

		const slots = 16384
		listener, err := net.Listen("tcp", "127.0.0.1:0") // finds a free port for the cluster bus
		if err != nil {
			t.Fatal(err)
		}
		listener.Close()
		s = startServer(t, program, "--cluster-enabled", "yes", "--cluster-require-full-coverage", "no",
			"--cluster-port", strconv.Itoa(listener.Addr().(*net.TCPAddr).Port))
		s.do("CLUSTER", "ADDSLOTSRANGE", "0", strconv.Itoa(slots/3))
		s.await("the cluster", func() bool { return s.try("SET", "b", "v") == "+OK" }) // slot 3300
		for i := range 1000 {
			s.try("SET", fmt.Sprint("user:", i), "v") // the keys of other shards are refused
		}
		s.do("SAVE")
		if got := s.open("dump.rdb").Partial(); !strings.Contains(got, "one shard") {
			t.Errorf("the dump of a shard: %q", got)
		}
	})
}
