package memcached

import (
	"bytes"
	"encoding/binary"
	"io"
	"strings"
	"testing"
	"testing/iotest"

	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/cmd/kvd/internal/frontend/tcp"
)

const (
	opGet, opSet, opAdd, opReplace, opDelete, opIncr, opDecr = 0x00, 0x01, 0x02, 0x03, 0x04, 0x05, 0x06
	opQuit, opFlush, opGetQ, opNoop, opVersion, opGetK       = 0x07, 0x08, 0x09, 0x0a, 0x0b, 0x0c
	opGetKQ, opAppend, opPrepend, opStat, opSetQ, opAddQ     = 0x0d, 0x0e, 0x0f, 0x10, 0x11, 0x12
	opTouch, opGat, opSASLList, opSASLAuth                   = 0x1c, 0x1d, 0x20, 0x21

	closed = 0xffff // the status that stands for a closed connection
)

// packet is a request or a response.
type packet struct {
	opcode             uint8
	status             uint16
	opaque             uint32
	cas                uint64
	extras, key, value string
}

func u32(n uint32) string { return string(binary.BigEndian.AppendUint32(nil, n)) }
func u64(n uint64) string { return string(binary.BigEndian.AppendUint64(nil, n)) }

func (p packet) encode() string {
	body := p.extras + p.key + p.value
	return string([]byte{0x80, p.opcode, byte(len(p.key) >> 8), byte(len(p.key)), byte(len(p.extras)), 0, 0, 0}) +
		u32(uint32(len(body))) + u32(p.opaque) + u64(p.cas) + body
}

func (c *terminal) receive() packet {
	header := make([]byte, 24)
	if _, err := io.ReadFull(c.In, header); err != nil {
		return packet{status: closed}
	}
	body := make([]byte, binary.BigEndian.Uint32(header[8:]))
	if _, err := io.ReadFull(c.In, body); err != nil || header[0] != 0x81 {
		c.T.Fatalf("%x, %v", header, err)
	}
	keyAt := int(header[4])
	valueAt := keyAt + int(binary.BigEndian.Uint16(header[2:]))
	return packet{header[1], binary.BigEndian.Uint16(header[6:]), binary.BigEndian.Uint32(header[12:]),
		binary.BigEndian.Uint64(header[16:]), string(body[:keyAt]), string(body[keyAt:valueAt]), string(body[valueAt:])}
}

// exchange sends requests and returns the first response.
func (c *terminal) exchange(requests ...packet) packet {
	var all string
	for _, p := range requests {
		all += p.encode()
	}
	c.Send(all)
	return c.receive()
}

func storing(opcode uint8, key, value string) packet {
	return packet{opcode: opcode, extras: u32(7) + u32(0), key: key, value: value}
}

func counting(opcode uint8, key string, exptime uint32) packet {
	return packet{opcode: opcode, extras: u64(3) + u64(10) + u32(exptime), key: key}
}

func plain(user, secret string) packet {
	return packet{opcode: opSASLAuth, key: "PLAIN", value: "\x00" + user + "\x00" + secret}
}

func TestBinaryCommands(t *testing.T) {
	missing := packet{status: binaryNotFound, value: "Not found"}
	steps := [][2]packet{
		{{opcode: opGet, key: "k"}, missing},
		{{opcode: opGetK, key: "k"}, {status: binaryNotFound, key: "k"}},
		{storing(opReplace, "k", "x"), missing},
		{{opcode: opAppend, key: "k"}, {status: binaryNotStored, value: "Not stored."}},
		{storing(opAdd, "k", "b\r\n"), {}},
		{storing(opAdd, "k", "x"), {status: binaryExists, value: "Data exists for key."}},
		{{opcode: opAppend, key: "k", value: "c"}, {}},
		{{opcode: opPrepend, key: "k", value: "a"}, {}},
		{{opcode: opGetK, key: "k"}, {extras: u32(7), key: "k", value: "ab\r\nc"}},
		{{opcode: opTouch, extras: u32(100), key: "k"}, {extras: u32(7)}},
		{{opcode: opGat, extras: u32(2592001), key: "k"}, {extras: u32(7), value: "ab\r\nc"}},
		{{opcode: opDelete, key: "k"}, missing},
		{counting(opIncr, "n", 0xffffffff), missing},
		{counting(opIncr, "n", 0), {value: u64(10)}},
		{counting(opIncr, "n", 0), {value: u64(13)}},
		{counting(opDecr, "n", 0), {value: u64(10)}},
		{storing(opSet, "a b", "x"), {}},
		{counting(opDecr, "a b", 0),
			{status: binaryNotNumber, value: "cannot increment or decrement non-numeric value"}},
		{{opcode: opVersion}, {value: serverVersion}},
		{{opcode: opStat, key: "items"}, {}},
		{{opcode: opStat, key: "nothing"}, missing},
		{{opcode: opSASLList}, {value: "PLAIN"}},
		{plain("app", "not required"), {value: "Authenticated"}},
		{{opcode: opFlush, extras: u32(5)}, {status: binaryInvalid, value: "flush_all with a delay is not supported"}},
		{{opcode: opFlush}, {}},
		{{opcode: opGet, key: "n"}, missing},
		{{opcode: opQuit}, {}},
	}
	eachStore(t, func(t *testing.T, d *Server) {
		c := dial(t, d)
		for i, step := range steps {
			request, want := step[0], step[1]
			request.opaque, want.opaque, want.opcode = uint32(i), uint32(i), request.opcode
			got := c.exchange(request)
			if want.cas = got.cas; got != want {
				t.Errorf("%+v\n  is %+v\nwant %+v", request, got, want)
			}
		}
		if got := c.receive(); got.status != closed {
			t.Errorf("%+v after quit", got)
		}
	})
}

func TestBinaryWritesReturnTheirCASValue(t *testing.T) {
	eachStore(t, func(t *testing.T, d *Server) {
		c := dial(t, d)
		cas := c.exchange(storing(opAdd, "k", "1")).cas
		for _, write := range []packet{storing(opSet, "k", "1"), storing(opReplace, "k", "1"), counting(opIncr, "k", 0),
			{opcode: opAppend, key: "k", value: "1"}, {opcode: opDelete, key: "k"}} {
			if stored := c.exchange(packet{opcode: opGet, key: "k"}).cas; stored != cas || cas == 0 {
				t.Errorf("the write before %+v returned %d, and the item has %d", write, cas, stored)
			}
			if write.cas = cas + 1; c.exchange(write).status != binaryExists {
				t.Errorf("%+v has ignored the CAS value", write)
			}
			write.cas = cas
			got := c.exchange(write)
			if cas = got.cas; got.status != binaryOK {
				t.Errorf("%+v: %+v", write, got)
			}
		}
	})
}

func TestQuietCommandsOmitTheUsualResponse(t *testing.T) {
	eachStore(t, func(t *testing.T, d *Server) {
		c := dial(t, d)
		got := []packet{c.exchange(storing(opSetQ, "k", "v"), packet{opcode: opGetQ, key: "none"},
			storing(opAddQ, "k", "x"), packet{opcode: opGetKQ, key: "k"}, packet{opcode: opNoop}),
			c.receive(), c.receive()}
		if got[0].opcode != opAddQ || got[0].status != binaryExists || got[1].key != "k" || got[1].value != "v" ||
			got[1].cas != c.exchange(packet{opcode: opGet, key: "k"}).cas || got[2] != (packet{opcode: opNoop}) {
			t.Errorf("%+v", got)
		}
	})
}

// The body of a refused request reads like a request.
func TestBinaryBodyIsNeverExecuted(t *testing.T) {
	d := serve(t, Options{}, false)
	c := dial(t, d)
	c.exchange(storing(opSet, "k", "v"))
	body := packet{opcode: opDelete, key: "k"}.encode()
	for request, want := range map[packet]uint16{
		{opcode: 0x7f, value: body}:                      binaryUnknownCommand,
		{opcode: opGet, key: "k", value: body}:           binaryInvalid,
		{opcode: opSet, key: "k", value: body}:           binaryInvalid,
		{opcode: opNoop, key: body}:                      binaryInvalid,
		storing(opSetQ, "", body):                        binaryInvalid,
		storing(opSet, strings.Repeat(body, 11), body):   binaryInvalid,
		{opcode: opDelete, extras: body, key: "another"}: binaryInvalid,
	} {
		if got := c.exchange(request); got.status != want || c.exchange(packet{opcode: opGet, key: "k"}).value != "v" {
			t.Errorf("%+v: %+v", request, got)
		}
	}
	shortBody := []byte(packet{opcode: opGet, key: body}.encode())
	shortBody[11] = 0
	for _, input := range []string{string(shortBody), packet{opcode: opGetQ, key: "none"}.encode() + "delete k\r\n"} {
		other := dial(t, d)
		other.Send(input)
		got := other.receive()
		if got.status != closed && (got.status != binaryInvalid || other.receive().status != closed) {
			t.Errorf("%q: %+v", input, got)
		}
	}
	story(t, dial(t, d), "get k => VALUE k 7 1 | v | END\n"+body+" => EOF")
}

func TestLargeSetInEachProtocol(t *testing.T) {
	d := serveLimited(t, 2)
	c, meta := dial(t, d), dial(t, d)
	value := strings.Repeat("v", 2<<20+1)
	stored := c.exchange(storing(opSet, "k", value[:safeValueBytes+1]))
	if got := c.exchange(packet{opcode: opTouch, extras: u32(0), key: "k"}); got.cas != stored.cas || got.cas == 0 {
		t.Errorf("%+v after %+v", got, stored)
	}
	if got := c.exchange(storing(opSetQ, "k", value)); got.status != binaryTooLarge {
		t.Errorf("%+v", got)
	}
	story(t, meta, "mg k => EN\nms k 1|v => HD")
	if got := meta.doLines("ms k 2097153 q|" + value); got != string(errTooLarge) {
		t.Error(got)
	}
	story(t, meta, "mg k => EN")
}

func TestUnauthenticatedBinaryInputIsNotBuffered(t *testing.T) {
	large := strings.Repeat("v", 100_000)
	input := storing(opSet, "k", large).encode() + plain("u", large).encode() + packet{key: large[:60_000]}.encode()
	r := newReader(iotest.HalfReader(strings.NewReader(input)))
	refusals := 0
	for err := error(nil); err != io.EOF; {
		if err = r.next(new(request)); err == errMore {
			err = r.fill()
		} else if _, isRefused := err.(replyError); !isRefused {
			t.Fatal(err)
		} else {
			refusals++
		}
	}
	if refusals != 3 || cap(r.Buf) > tcp.SmallBytes {
		t.Errorf("%d refusals, and a buffer of %d bytes", refusals, cap(r.Buf))
	}
}

func TestSASLWithSharedPassword(t *testing.T) {
	const password = "0123456789abcdef"
	storetest.EachStoreWithFakeTime(t, func(t *testing.T, o Options) {
		o.Password, o.Auth = password, storetest.NewUsers(t).Auth()
		d := New(o)
		defer d.Close()
		c, get := connect(t, d), packet{opcode: opGet, key: "k"}
		for _, request := range []packet{plain("default", "guess"), plain("root", password), plain("default", ""),
			storing(opSet, "k", "default "+password), {opcode: opSASLAuth, key: "CRAM-MD5"},
			{opcode: opSASLAuth, key: "PLAIN", value: "root\x00default\x00" + password}} {
			if got := c.exchange(request); got.status != binaryAuthError || c.exchange(get).status != binaryAuthError {
				t.Errorf("%+v: %+v", request, got)
			}
		}
		// The limits of an authenticated client apply to the rest of the pipeline.
		login := packet{opcode: opSASLAuth, key: "PLAIN", value: "default\x00default\x00" + password}
		got := c.exchange(login, storing(opSetQ, "k", strings.Repeat("v", maxPasswordBytes+1)), get)
		if got.status != binaryOK || len(c.receive().value) != maxPasswordBytes+1 {
			t.Errorf("%+v", got)
		}
	})
}

// binarySamples returns requests for all opcodes by what they need; see samples.
func binarySamples() map[string][]packet {
	all := map[string][]packet{}
	add := func(need string, p packet, opcodes ...uint8) {
		for _, p.opcode = range opcodes {
			all[need] = append(all[need], p)
		}
	}
	add("nothing", packet{}, opQuit, 0x17, opSASLList)
	add("login", plain("root", "guess"), opSASLAuth, 0x22)
	add("user", packet{}, opNoop, opVersion, 0x7f)
	add("user", packet{key: "items"}, opStat)
	add("user", packet{extras: u32(1)}, 0x1b)
	add("read", packet{key: "a/k"}, opGet, opGetQ, opGetK, opGetKQ)
	add("write", storing(0, "a/k", "v"), opSet, opSetQ)
	add("write", packet{key: "a/k"}, opDelete, 0x14)
	add("both", packet{key: "a/k", cas: 1}, opDelete)
	add("both", packet{extras: u64(0), key: "a/k", cas: 1}, opSet)
	add("both", storing(0, "a/k", "v"), opAdd, opAddQ, opReplace, 0x13)
	add("both", packet{key: "a/k", value: "v"}, opAppend, 0x19, opPrepend, 0x1a)
	add("both", counting(0, "a/new", 0), opIncr, 0x15, opDecr, 0x16)
	add("both", packet{extras: u32(9), key: "a/k"}, opTouch, opGat, 0x1e, 0x23, 0x24)
	add("admin", packet{}, opFlush, 0x18)
	add("admin", packet{key: "reset"}, opStat)
	return all
}

func TestEveryOpcodeHasASample(t *testing.T) {
	unsampled := binaryCommands
	for _, requests := range binarySamples() {
		for _, p := range requests {
			unsampled[p.opcode] = nil
		}
	}
	for opcode, c := range unsampled {
		if c != nil {
			t.Errorf("opcode %#x needs an entry in binarySamples", opcode)
		}
	}
}

func TestBinaryAuthorizationMatrix(t *testing.T) {
	storetest.EachStoreWithFakeTime(t, func(t *testing.T, o Options) {
		users := storetest.NewUsers(t).Enable()
		o.Flush, o.Auth = true, users.Auth()
		d := New(o)
		defer d.Close()
		check := func(caller storetest.Caller, request packet, need string) {
			c := connect(t, d)
			defer c.Close()
			users.LogIn(caller, func(token string) { c.exchange(plain(caller.Name, token)) })
			got := c.exchange(request, packet{opcode: opSASLList})
			users.CheckAudit(caller, map[bool]string{true: "stats reset", false: "flush_all"}[request.opcode == opStat],
				need == "admin")
			if (got.status != binaryAuthError) != caller.May(need) ||
				!caller.May("read") && strings.Contains(got.value, storetest.Secret) {
				t.Errorf("%+v as %s: %+v", request, caller.Name, got)
			}
		}
		for need, requests := range binarySamples() {
			for _, areAllowed := range []bool{false, true} {
				isUnchanged := storetest.Seed(t, o.Store)
				for _, caller := range storetest.Callers {
					for i := 0; i < len(requests) && caller.May(need) == areAllowed; i++ {
						check(caller, requests[i], need)
					}
				}
				if !areAllowed && !isUnchanged() {
					t.Errorf("a denied command that needs %q has changed data", need)
				}
			}
		}
	})
}

func FuzzBinary(f *testing.F) {
	for _, requests := range binarySamples() {
		var all bytes.Buffer
		for _, p := range requests {
			all.WriteString(p.encode())
		}
		f.Add(all.Bytes()[1:], uint64(1))
	}
	f.Add([]byte("\x01\x00\x01\x08\x00\x00\x00\xff\xff\xff\xffabcd"+u64(0)+u64(0)+"kvalue"), uint64(1))
	f.Fuzz(func(t *testing.T, in []byte, seed uint64) { checkSplitting(t, append([]byte{0x80}, in...), seed) })
}
