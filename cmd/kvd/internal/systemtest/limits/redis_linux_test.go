package limits

import (
	"bufio"
	"cmp"
	"crypto/sha1"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"kvd/cmd/kvd/internal/hashpages"
	"kvd/cmd/kvd/internal/kvdtest"
	"kvd/cmd/kvd/internal/rdb"
	"kvd/replication/wire"
)

var redisProtocol = &protocol{
	name:     "redis",
	dial:     func(n *node) (stream, error) { return dialTCP(n.Ready.Redis) },
	hello:    pipeline("reset", []any{"RESET"}), // it also undoes MULTI, SELECT and HELLO
	prepare:  writeFixtures,
	generate: generateRedis,
	set:      func(key string, value []byte) *request { return pipeline("set", []any{"SET", key, value}) },
	get:      func(key string) *request { return pipeline("get", []any{"GET", key}) },
}

const (
	fixtureHash, fixtureSet, fixtureSortedSet = "{fixture}hash", "{fixture}set", "{fixture}zset"
	maxArguments                              = 131072
)

// pipeline encodes commands, whose arguments are strings, numbers or byte slices.
func pipeline(kind string, commands ...[]any) *request {
	q := &request{kind: kind}
	for _, args := range commands {
		q.words += len(args)
		q.add(fmt.Appendf(nil, "*%d\r\n", len(args)))
		for _, arg := range args {
			b, isBytes := arg.([]byte)
			if !isBytes {
				b = fmt.Append(nil, arg)
			}
			q.add(fmt.Appendf(nil, "$%d\r\n", len(b)), b, []byte("\r\n"))
		}
	}
	q.read = func(r *bufio.Reader) (reply, error) { return readRESP(r, len(commands), nil) }
	return q
}

// readRESP reads count values. If scalars is not nil, it collects those that are not arrays.
func readRESP(r *bufio.Reader, count int, scalars *[]string) (result reply, _ error) {
	for ; count > 0; count-- {
		line, err := r.ReadString('\n')
		if err != nil {
			return result, err
		}
		text := strings.TrimSpace(line[1:])
		n, _ := strconv.Atoi(text)
		switch line[0] {
		case '*':
			count += max(n, 0)
			continue
		case '-':
			result = worse(result, redisError(text[:min(len(text), 300)]))
		case '$':
			if n < 0 {
				continue
			}
			if scalars != nil {
				bulk, _ := r.Peek(n) // Discard reports the error
				text = string(bulk)
			}
			if _, err := r.Discard(n + 2); err != nil {
				return result, err
			}
		case '+', ':':
		default:
			return reply{outcome: failed, text: fmt.Sprintf("malformed reply %.100q", line)}, nil
		}
		if scalars != nil {
			*scalars = append(*scalars, text)
		}
	}
	return result, nil
}

func redisError(text string) reply {
	code, _, _ := strings.Cut(text, " ")
	switch {
	case strings.Contains(text, "outcome unknown"):
		return reply{outcome: inDoubt, text: text}
	case code == "TRYAGAIN", code == "CLUSTERDOWN", code == "MISCONF", code == "EXECABORT",
		strings.HasPrefix(text, "ERR not executed"), text == "ERR max number of clients reached",
		strings.Contains(text, tooLargeForTheNode):
		return reply{outcome: refused, text: text}
	case text == "ERR no such key", text == "ERR index out of range",
		strings.Contains(text, "exceeds maximum allowed size"), strings.Contains(text, "can hold at most"),
		strings.Contains(text, hashpages.ErrListTooLarge.Error()): // of a pop with a count
		return reply{} // it depends on what other clients have done to the scratch keys
	}
	return reply{outcome: invalid, text: text}
}

// redisCommand is an entry of the reply to COMMAND.
type redisCommand struct {
	name                     string
	arity, first, last, step int
	writes, countsKeys       bool
}

func redisCommands(g *generator) (all []redisCommand) {
	var words []string
	q := pipeline("command", []any{"COMMAND"})
	q.read = func(r *bufio.Reader) (reply, error) { return readRESP(r, 1, &words) }
	if r := g.try(q); r.outcome != served {
		g.t.Fatalf("COMMAND: %+v", r)
	}
	// An entry is: name, arity, flags, first key, last key, step.
	isNumber := func(word string) bool { return strings.Trim(word, "-0123456789") == "" }
	for len(words) > 0 {
		end := 2 + slices.IndexFunc(words[2:], isNumber)
		c := redisCommand{name: words[0], writes: slices.Contains(words[2:end], "write"),
			countsKeys: slices.Contains(words[2:end], "movablekeys")}
		_, err := fmt.Sscan(words[1]+" "+strings.Join(words[end:end+3], " "), &c.arity, &c.first, &c.last, &c.step)
		must(g.t, err)
		all = append(all, c)
		words = words[end+3:]
	}
	return all
}

// args returns a command of count words. The key positions get keys in turn, and the others filler.
func (c redisCommand) args(count int, keys []string, filler any) []any {
	args := []any{c.name}
	last := c.last
	if last < 0 {
		last += count
	}
	for i := 1; i < count; i++ {
		if c.first > 0 && i >= c.first && i <= last && (i-c.first)%c.step == 0 {
			args = append(args, keys[(i-c.first)/c.step%len(keys)])
		} else {
			args = append(args, filler)
		}
	}
	return args
}

// candidates returns invocations of c with each type of key and argument.
func (c redisCommand) candidates(g *generator) (all [][]any) {
	fewest := max(c.arity, -c.arity)
	onString := pipeline("", []any{"SET", counterKey, 1}, c.args(fewest, []string{counterKey}, 1))
	isCollection := c.first > 0 && strings.HasPrefix(g.try(onString).text, "WRONGTYPE")
	typeName := cmp.Or(map[byte]string{'h': "hash", 's': "set", 'z': "zset"}[c.name[0]], "list")
	keys := fixtureKeys
	switch {
	case isCollection && c.writes:
		keys = []string{"{scratch}" + typeName}
	case isCollection:
		keys = []string{"{fixture}" + typeName}
	case c.writes:
		keys = scratchKeys
	}
	counts := []int{fewest}
	if c.last < 0 && c.step == 1 && c.arity < 0 { // all arguments are keys
		counts = []int{1 + len(keys)}
	} else if c.arity < 0 {
		counts = append(counts, fewest+1, fewest+2)
	}
	for _, count := range counts {
		all = append(all, c.args(count, keys, 1))
		for _, lastArg := range []any{0, len(g.value) - 1, g.value} {
			if args := c.args(count, keys, 0); args[count-1] == 0 {
				args[count-1] = lastArg
				all = append(all, args)
			}
		}
	}
	if c.writes && c.first > 0 {
		all = append(all, c.args(fewest, []string{counterKey}, 1))
	}
	if c.arity < 0 && (c.last < 0 || isCollection) {
		count := maxArguments
		if !g.isStandalone() {
			count = wire.MaxTxnKeys
		}
		keys := []string{"{scratch}long " + typeName}
		if !isCollection {
			keys = manyKeys("", count)
		}
		all = append(all, c.args(count-fewest%2, keys, 1))
	}
	if c.countsKeys {
		all = append(all, []any{c.name, 1, scratchKeys[0], g.value})
		for _, script := range []func(string) string{func(text string) string { return text }, scriptHash} {
			all = append(all,
				[]any{c.name, script("return redis.call('GET', KEYS[1])"), 1, fixtureKeys[0]},
				[]any{c.name, script("return redis.call('SET', KEYS[1], ARGV[1])"), 1, scratchKeys[0], g.value})
		}
	}
	return all
}

func scriptHash(script string) string { return fmt.Sprintf("%x", sha1.Sum([]byte(script))) }

// fixtureMembers is the number of short members of the other collections.
const fixtureMembers = 30_000

// writeFixtures writes a collection of each type. The hash has two fields of the largest size, and
// 3 MiB of small ones.
func writeFixtures(g *generator) {
	fill := [][]any{{"HSET", fixtureHash, 0, g.value}, {"HSET", fixtureHash, 1, g.value}}
	for batch := range 12 {
		args := []any{"HSET", fixtureHash}
		for i := range 256 {
			args = append(args, 2+batch*256+i, g.value[i:i+1024])
		}
		fill = append(fill, args)
	}
	set, sortedSet := []any{"SADD", fixtureSet}, []any{"ZADD", fixtureSortedSet}
	for i := range fixtureMembers {
		set, sortedSet = append(set, i), append(sortedSet, i, i)
	}
	list := append([]any{"RPUSH", "{fixture}list"}, set[2:]...)
	for _, args := range append(fill, set, sortedSet, []any{"DEL", "{fixture}list"}, list) {
		must(g.t, kvdtest.Retry(hangTimeout, func() error { return g.try(pipeline("fixture", args)).err() }))
	}
}

func generateRedis(g *generator) (all []*request) {
	for _, c := range redisCommands(g) {
		for _, args := range c.candidates(g) {
			all = append(all, pipeline(c.name, args))
		}
	}
	// These sequences and options need much memory, and no table describes them.
	multi, exec := []any{"MULTI"}, []any{"EXEC"}
	get, set := []any{"GET", fixtureKeys[0]}, []any{"SET", scratchKeys[0], g.value}
	members := make([]hashpages.Field, fixtureMembers)
	for i := range members {
		members[i].Name = fmt.Append(nil, i)
	}
	payload := rdb.DumpFields(hashpages.SetKind, members)
	return append(all,
		pipeline("restore of a set", []any{"RESTORE", "{scratch}restored", 0, payload, "REPLACE"}),
		pipeline("dump of a hash", []any{"DUMP", fixtureHash}),
		pipeline("stored union", []any{"SUNIONSTORE", "{fixture}union", fixtureSet, fixtureSet}),
		pipeline("union with scores", []any{"ZUNION", 2, fixtureSet, fixtureSortedSet, "WITHSCORES"}),
		pipeline("union beyond the limit", append([]any{"SUNION"}, slices.Repeat([]any{fixtureSet}, 100)...)),
		pipeline("whole sorted set", []any{"ZRANGE", fixtureSortedSet, 0, -1, "WITHSCORES"}),
		pipeline("pipeline of reads", get, get, get, get),
		pipeline("transaction of reads", multi, get, get, get, exec),
		pipeline("transaction of writes", multi, set, exec),
		pipeline("copy of a value", []any{"COPY", fixtureKeys[0], "{fixture}copy", "REPLACE"}),
		pipeline("keys with a pattern", []any{"KEYS", "*"}),
		pipeline("scan with a count", []any{"SCAN", 0, "COUNT", 1_000_000}),
		pipeline("hscan with a count", []any{"HSCAN", fixtureHash, 0, "COUNT", 1_000_000}),
		pipeline("hrandfield with repeats", []any{"HRANDFIELD", fixtureHash, -5000, "WITHVALUES"}),
		pipeline("script that builds a string", []any{"EVAL", "return #string.rep('x', 24 * 2^20)", 0}),
		pipeline("script that builds a table",
			[]any{"EVAL", "local t = {} for i = 1, 200 do t[i] = string.rep('x', 2^17) .. i end return #t", 0}),
	)
}
