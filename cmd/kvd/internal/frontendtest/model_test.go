// Package frontendtest tests the Redis, memcached and HTTP front ends under injected faults. It
// uses only their wire protocols and checks every reply against one sequential model.
//
//	model_test.go          what each command does, and what each kind of reply promises
//	modelcollections_test.go   the part of the model for sets, sorted sets and lists
//	client_test.go         clients of the three protocols
//	store_test.go          a frontend.Store whose calls can fail
//	cluster_test.go        real nodes on a simulated network, disks and clock
//	commands_test.go       every write command with every store call failing in every way
//	disk_test.go           the same commands at a standalone node whose disk fails
//	failover_test.go       every data command while one node of three fails
//	operations_test.go     the commands of that test; also binary_test.go and goclient_test.go
//	exceptions_test.go     the failures that are not hidden, as the manual lists them
//	linearizable_test.go   concurrent clients of a cluster under random faults
package frontendtest

import (
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strconv"
	"strings"
)

type kind uint8

const (
	absent kind = iota
	text
	hash
	set
	sortedSet
	list
)

// entry is the content of one key.
type entry struct {
	kind  kind
	data  string // of a hash: its fields, encoded as a sorted query string
	hours int    // until it expires; 0: never. No test runs long enough for that.
}

func (e entry) String() string {
	if e.kind == absent {
		return "absent"
	}
	return fmt.Sprintf("%q(%dh)", e.data, e.hours)
}

// state holds the keys whose names begin with a, b and c.
type state [3]entry

func (s *state) at(key string) *entry { return &s[key[0]-'a'] }

type protocol string

const (
	viaRedis     protocol = "redis"
	viaMemcached protocol = "memcached"
	viaHTTP      protocol = "http"
)

// command is one command in a compact notation; client_test.go translates it for the wire.
type command struct {
	protocol protocol
	line     string
	// A command with "$version" in its line depends on a read that returned version and seen.
	version, seen string
}

func (c command) String() string { return c.line }

// outcome is what a reply promises.
type outcome uint8

const (
	executed    outcome = iota // exactly once, with the result in the reply
	notExecuted                // nothing changed
	unknown                    // each key has its old or its new content
)

type reply struct {
	outcome outcome
	text    string
}

func (r reply) String() string {
	return [...]string{"", "not executed: ", "unknown: "}[r.outcome] + r.text
}

// anyResult is the text of the reply to a command that was sent with noreply.
const anyResult = "(noreply)"

// after returns the states that are possible after a command and its reply: none if the reply
// contradicts s.
func (s state) after(c command, r reply) []state {
	next := s
	want := next.apply(c)
	// The model has no versions, and a key may have been rewritten with the value that was seen.
	isConditional := strings.Contains(c.line, "$version")
	isConflict := isConditional && (r.text == "EXISTS" || r.text == "412")
	switch {
	case r.outcome == notExecuted, r.outcome == executed && isConflict:
		return []state{s}
	case r.outcome == unknown, isConditional && r.text == anyResult:
		return s.mixtures(next)
	case r.text == want || r.text == anyResult:
		return []state{next}
	}
	return nil
}

// mixtures returns all states in which each key has its content of s or that of next.
func (s state) mixtures(next state) []state {
	all := []state{s}
	for i := range s {
		if s[i] == next[i] {
			continue
		}
		for _, mixed := range all {
			mixed[i] = next[i]
			all = append(all, mixed)
		}
	}
	return all
}

// request is what a client sends before it reads replies: one command, a pipeline or a transaction.
type request struct {
	commands []command
	isMulti  bool
	// isAtomic is set if a command, or a whole MULTI, is one transaction on any keys.
	isAtomic bool
	// After WATCH, the transaction depends on a read of its only key that returned watched.
	hasWatch bool
	watched  string
}

// response has one reply for each command, unless a transaction failed as a whole.
type response struct {
	replies []reply
	failure *reply
}

func (r response) String() string {
	if r.failure != nil {
		return "EXEC: " + r.failure.String()
	}
	return fmt.Sprint(r.replies)
}

func (r response) has(o outcome) bool {
	return r.failure != nil && r.failure.outcome == o ||
		slices.ContainsFunc(r.replies, func(r reply) bool { return r.outcome == o })
}

// afterRequest returns the states that are possible after a request and its response.
func (s state) afterRequest(q request, r response) []state {
	if q.hasWatch && s.at(q.commands[0].keys()[0]).data != q.watched {
		if r.failure == nil {
			return nil // EXEC ran although the key had changed
		}
		return []state{s}
	}
	replies := r.replies
	switch {
	case r.failure == nil:
	case r.failure.outcome == notExecuted:
		return []state{s}
	case q.isAtomic || q.hasOneKey(): // such a transaction is atomic
		next := s
		for _, c := range q.commands {
			next.apply(c)
		}
		return []state{s, next}
	default:
		replies = slices.Repeat([]reply{*r.failure}, len(q.commands))
	}
	possible := []state{s}
	for i, c := range q.commands {
		if q.isAtomic && q.isMulti && replies[i].outcome == unknown {
			return nil // only EXEC as a whole can have an unknown outcome
		}
		var next []state
		for _, before := range possible {
			if q.isAtomic && replies[i].outcome == unknown {
				applied := before
				applied.apply(c)
				next = append(next, before, applied)
			} else {
				next = append(next, before.after(c, replies[i])...)
			}
		}
		possible = next
	}
	return possible
}

func (q request) hasOneKey() bool {
	var keys []string
	for _, c := range q.commands {
		keys = append(keys, c.keys()...)
	}
	return len(slices.Compact(keys)) == 1
}

// keys returns the words of a command that name keys: a, b or c, and digits.
func (c command) keys() (keys []string) {
	for _, word := range strings.Fields(c.line)[1:] {
		if name := strings.TrimRight(word, "0123456789"); name == "a" || name == "b" || name == "c" {
			keys = append(keys, word)
		}
	}
	return keys
}

func (c command) name() string { return strings.Fields(c.line)[0] }

// apply executes a command on the model and returns its result.
func (s *state) apply(c command) string {
	args := strings.Fields(c.line)
	switch c.protocol {
	case viaRedis:
		return s.redis(args[0], args[1:])
	case viaMemcached:
		return s.memcached(args[0], args[1:], c.seen)
	}
	return s.http(args[0], args[1:], c.seen)
}

func number(s string) int {
	n, _ := strconv.Atoi(s)
	return n
}

func count(is bool) string {
	if is {
		return "1"
	}
	return "0"
}

// hoursOf reads a lifetime. Commands write it as "2h" and a unit, which client_test.go expands.
func hoursOf(args []string) int {
	for _, a := range args {
		if hours, _, ok := strings.Cut(a, "h:"); ok {
			return number(hours)
		}
	}
	return 0
}

func (e entry) value() string {
	if e.kind == absent {
		return "nil"
	}
	return e.data
}

const (
	wrongType  = "WRONGTYPE"
	notANumber = "ERR value is not an integer"
	noSuchKey  = "ERR no such key"
)

// redis models the commands that accept any type or several keys.
func (s *state) redis(name string, args []string) string {
	switch name {
	case "FLUSHDB", "FLUSHALL":
		*s = state{}
		return "OK"
	case "EVAL", "EVALSHA": // the script releases a lock
		return s.redis("DELIFEQ", args[2:])
	case "DEL", "UNLINK":
		n := 0
		for _, key := range args {
			n += number(count(s.at(key).kind != absent))
			*s.at(key) = entry{}
		}
		return strconv.Itoa(n)
	case "MSETEX":
		for pair := range slices.Chunk(args[1:1+2*number(args[0])], 2) {
			*s.at(pair[0]) = entry{text, pair[1], hoursOf(args)}
		}
		return "1"
	case "MSET":
		for pair := range slices.Chunk(args, 2) {
			*s.at(pair[0]) = entry{text, pair[1], 0}
		}
		return "OK"
	case "RENAME", "RENAMENX", "COPY":
		return s.move(name, s.at(args[0]), s.at(args[1]), slices.Contains(args, "REPLACE"))
	case "RESTORE": // the string 7, with REPLACE
		*s.at(args[0]) = entry{text, "7", hoursOf(args)}
		return "OK"
	}
	if k := collectionKind(name); k != absent {
		return s.redisCollection(k, name, args)
	}
	return s.at(args[0]).redis(name, args[1:])
}

func (s *state) move(name string, from, to *entry, replaces bool) string {
	switch {
	case from.kind == absent && name != "COPY":
		return noSuchKey
	case from.kind == absent, to.kind != absent && !replaces && name != "RENAME":
		return "0"
	}
	if *to = *from; name != "COPY" {
		*from = entry{}
	}
	if name == "RENAME" {
		return "OK"
	}
	return "1"
}

// redis models the commands on one key. The key is not among args.
func (e *entry) redis(name string, args []string) string {
	old, has := *e, func(word string) bool { return slices.Contains(args, word) }
	switch name {
	case "EXPIRE", "PEXPIRE", "EXPIREAT", "PEXPIREAT", "PERSIST":
		if old.kind == absent || name == "PERSIST" && old.hours == 0 {
			return "0"
		}
		if e.hours = hoursOf(args); has("-1") {
			*e = entry{}
		}
		return "1"
	case "SETNX", "MSETNX":
		if old.kind == absent {
			*e = entry{text, args[0], 0}
		}
		return count(old.kind == absent)
	case "SETEX", "PSETEX":
		*e = entry{text, args[1], hoursOf(args)}
		return "OK"
	case "SET":
		return e.set(args)
	}
	if isForHash := name[0] == 'H'; old.kind != absent && isForHash != (old.kind == hash) ||
		old.kind > hash {
		return wrongType
	} else if isForHash {
		return e.redisHash(name, args)
	}
	return e.redisText(name, args)
}

func (e *entry) set(args []string) string {
	old, has := *e, func(word string) bool { return slices.Contains(args, word) }
	if old.kind == hash && (has("GET") || has("IFEQ")) {
		return wrongType
	}
	result := "nil"
	if !(has("NX") && old.kind != absent || has("XX") && old.kind == absent ||
		has("IFEQ") && old.value() != args[2]) {
		*e, result = entry{text, args[0], hoursOf(args)}, "OK"
		if has("KEEPTTL") {
			e.hours = old.hours
		}
	}
	if has("GET") {
		return old.value()
	}
	return result
}

func (e *entry) redisText(name string, args []string) string {
	old := *e
	padded := func(n int) []byte { return []byte(old.data + strings.Repeat("\x00", max(n-len(old.data), 0))) }
	switch name {
	case "GET":
	case "GETSET":
		*e = entry{text, args[0], 0}
	case "GETDEL":
		*e = entry{}
	case "GETEX":
		if old.kind != absent {
			e.hours = hoursOf(args)
		}
	case "DELEX", "DELIFEQ":
		isMet := old.kind != absent && (old.data == args[len(args)-1]) != (args[0] == "IFNE")
		if isMet {
			*e = entry{}
		}
		return count(isMet)
	case "APPEND":
		e.kind, e.data = text, old.data+args[0]
		return strconv.Itoa(len(e.data))
	case "SETRANGE":
		b := padded(number(args[0]) + len(args[1]))
		copy(b[number(args[0]):], args[1])
		e.kind, e.data = text, string(b)
		return strconv.Itoa(len(b))
	case "SETBIT": // to 1
		at, mask := number(args[0])/8, byte(0x80)>>(number(args[0])%8)
		b := padded(at + 1)
		wasSet := b[at]&mask != 0
		b[at] |= mask
		e.kind, e.data = text, string(b)
		return count(wasSet)
	case "INCR", "DECR", "INCRBY", "DECRBY", "INCRBYFLOAT": // by whole numbers
		by := number(append(args, "1")[0])
		if name[0] == 'D' {
			by = -by
		}
		n, err := strconv.Atoi(old.data)
		if err != nil && old.kind != absent {
			return notANumber
		}
		e.kind, e.data = text, strconv.Itoa(n+by)
		return e.data
	default:
		panic("the model lacks the Redis command " + name)
	}
	return old.value()
}

func (e *entry) redisHash(name string, args []string) (result string) {
	fields, _ := url.ParseQuery(e.data)
	before := len(fields)
	switch name {
	case "HGETALL":
		var all []string
		for _, field := range slices.Sorted(maps.Keys(fields)) {
			all = append(all, field, fields.Get(field))
		}
		return fmt.Sprint(all)
	case "HSET", "HMSET", "HSETNX":
		if name != "HSETNX" || !fields.Has(args[0]) {
			fields.Set(args[0], args[1])
		}
		if result = count(len(fields) > before); name == "HMSET" {
			result = "OK"
		}
	case "HDEL":
		for _, field := range args {
			fields.Del(field)
		}
		result = strconv.Itoa(before - len(fields))
	case "HINCRBY", "HINCRBYFLOAT":
		result = strconv.Itoa(number(fields.Get(args[0])) + number(args[1]))
		fields.Set(args[0], result)
	default:
		panic("the model lacks the Redis command " + name)
	}
	if e.kind, e.data = hash, fields.Encode(); len(fields) == 0 {
		*e = entry{}
	}
	return result
}

// memcached models "NAME KEY [VALUE] [LIFETIME] [$version]", "gat LIFETIME KEY..." and flush_all.
// The tests do not use memcached on hashes.
func (s *state) memcached(name string, args []string, seen string) string {
	switch name {
	case "flush_all":
		*s = state{}
		return "OK"
	case "ms", "md", "ma", "mg":
		return s.meta(name, args)
	case "get", "gets":
		return s.at(args[0]).value()
	case "gat", "gats":
		var found []string
		for _, key := range args[1:] {
			if e := s.at(key); e.kind != absent {
				e.hours, found = hoursOf(args), append(found, e.data)
			}
		}
		return valuesOrNil(found)
	}
	e := s.at(args[0])
	switch isAbsent := e.kind == absent; {
	case name == "add" && !isAbsent, isAbsent && slices.Contains([]string{"replace", "append", "prepend"}, name):
		return "NOT_STORED"
	case isAbsent && name != "set" && name != "add":
		return "NOT_FOUND"
	case name == "cas" && e.data != seen:
		return "EXISTS"
	}
	switch name {
	case "set", "add", "replace", "cas":
		*e = entry{text, args[1], hoursOf(args)}
	case "append":
		e.data += args[1]
	case "prepend":
		e.data = args[1] + e.data
	case "touch":
		e.hours = hoursOf(args)
		return "TOUCHED"
	case "delete":
		*e = entry{}
		return "DELETED"
	case "incr":
		e.data = strconv.Itoa(number(e.data) + number(args[1]))
		return e.data
	case "decr":
		e.data = strconv.Itoa(max(number(e.data)-number(args[1]), 0))
		return e.data
	default:
		panic("the model lacks the memcached command " + name)
	}
	return "STORED"
}

func valuesOrNil(values []string) string {
	if len(values) == 0 {
		return "nil"
	}
	return strings.Join(values, " ")
}

// http models "GET KEY", "PUT KEY VALUE [LIFETIME] [HEADER]", "DELETE KEY [HEADER]" and
// "POST KEY VALUE...".
func (s *state) http(method string, args []string, seen string) string {
	e, has := s.at(args[0]), func(word string) bool { return slices.Contains(args, word) }
	switch {
	case method == "GET":
		return e.value()
	case has("PREFIX"):
		return fmt.Sprintf(`{"deleted":%s,"more":false}`, s.redis("DEL", args[:1]))
	case method == "POST":
		s.redis("MSET", args)
		return fmt.Sprintf(`{"written":%d}`, len(args)/2)
	case has("If-None-Match:*") && e.kind != absent, has("If-Match:*") && e.kind == absent,
		has("If-Match:$version") && e.data != seen:
		return "412"
	case method == "PUT":
		*e = entry{text, args[1], hoursOf(args)}
	case method == "PATCH" && e.kind == absent:
		return "nil"
	case method == "PATCH":
		s.redis("EXPIRE", args)
	case method == "DELETE":
		*e = entry{}
	default:
		panic("the model lacks the HTTP method " + method)
	}
	return "204"
}
