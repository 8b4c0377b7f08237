package frontendtest

import (
	"bufio"
	"cmp"
	"crypto/sha1"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"kvd/cmd/kvd/internal/rdb"
)

// replyTimeout is far beyond every timeout of the front ends. It passes on simulated time.
const replyTimeout = 5 * time.Minute

// connection is a client's connection to one front end.
type connection struct {
	net.Conn
	protocol protocol
	in       *bufio.Reader
	err      error  // the first failure; the connection is unusable after it
	version  string // that the last memcached or HTTP read returned
	space    keySpace
}

// keySpace translates between the model and a cluster on which many commands run at once, each on
// its own keys. The zero value changes nothing.
type keySpace struct {
	prefix  string   // of the keys
	padded  []string // the values or members that are followed by padding
	padding string
}

// word returns what is sent for a word of the model.
func (s keySpace) word(w string) string {
	switch {
	case slices.Contains(keyNames[:], strings.TrimSuffix(w, "*")):
		return s.prefix + w
	case slices.Contains(s.padded, w):
		return w + s.padding
	}
	return w
}

func (s keySpace) line(line string) string {
	words := strings.Fields(line)
	for i, w := range words {
		words[i] = s.word(w)
	}
	return strings.Join(words, " ")
}

// strip translates a text that was received.
func (s keySpace) strip(text string) string {
	return strings.ReplaceAll(strings.ReplaceAll(text, s.padding, ""), s.prefix, "")
}

// send writes in the background, because a pipe has no buffer for the replies.
func (c *connection) send(bytes string) {
	_ = c.SetDeadline(time.Now().Add(replyTimeout))
	go func() { _, _ = io.WriteString(c, bytes) }() // a failure shows when the reply is read
}

// do sends a request and reads its response.
func (c *connection) do(q request) (r response) {
	var out strings.Builder
	for _, cmd := range q.commands {
		cmd.line = c.space.line(cmd.line)
		out.WriteString(cmd.encode())
	}
	if q.isMulti {
		c.send("MULTI\r\n" + out.String() + "EXEC\r\n")
		return c.readExec(len(q.commands))
	}
	c.send(out.String())
	for _, cmd := range q.commands {
		r.replies = append(r.replies, c.readReply(cmd))
	}
	return r
}

// call sends one command.
func (c *connection) call(line string) reply {
	return c.do(request{commands: []command{{protocol: c.protocol, line: line}}}).replies[0]
}

const releaseLock = "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) " +
	"else return 0 end"

// expand replaces the placeholders in the words of a command. "2h:s" and "2h:ms" are lifetimes,
// "2h:at" and "2h:msat" the corresponding Unix times.
func (c command) expand() []string {
	words := strings.Fields(strings.ReplaceAll(c.line, "$version", c.version))
	for i, word := range words {
		d := time.Duration(hoursOf(words[i:i+1])) * time.Hour
		switch _, unit, _ := strings.Cut(word, "h:"); {
		case word == "$script":
			words[i] = releaseLock
		case word == "$payload":
			words[i] = string(rdb.DumpString([]byte("7")))
		case word == "$sha":
			words[i] = fmt.Sprintf("%x", sha1.Sum([]byte(releaseLock)))
		case d > 0:
			words[i] = fmt.Sprint(map[string]int64{"s": int64(d.Seconds()), "ms": d.Milliseconds(),
				"at": time.Now().Add(d).Unix(), "msat": time.Now().Add(d).UnixMilli()}[unit])
		}
	}
	return words
}

func (c command) encode() string {
	words := c.expand()
	switch c.protocol {
	case viaRedis:
		out := fmt.Appendf(nil, "*%d\r\n", len(words))
		for _, w := range words {
			out = fmt.Appendf(out, "$%d\r\n%s\r\n", len(w), w)
		}
		return string(out)
	case viaMemcached:
		return c.encodeMemcached(words)
	}
	return c.encodeHTTP(words)
}

func (c command) isQuiet() bool { return strings.HasSuffix(c.line, " noreply") }

func (c command) encodeMemcached(words []string) string {
	if isMeta(words[0]) {
		return encodeMeta(words)
	}
	out := strings.Join(words, " ") + "\r\n"
	if slices.Contains([]string{"set", "add", "replace", "append", "prepend", "cas"}, words[0]) {
		value, lifetime, rest := words[2], "0", words[3:]
		if hoursOf(strings.Fields(c.line)) > 0 {
			lifetime, rest = rest[0], rest[1:]
		}
		head := append([]string{words[0], words[1], "0", lifetime, strconv.Itoa(len(value))}, rest...)
		out = strings.Join(head, " ") + "\r\n" + value + "\r\n"
	}
	if c.isQuiet() {
		out += "version\r\n" // its reply shows that the connection has survived the command
	}
	return out
}

func (c command) encodeHTTP(words []string) string {
	path, header, body := "/v1/kv/"+atomicBucket+"/"+words[1], "", ""
	if slices.Contains(words, "PREFIX") {
		path = "/v1/kv?prefix=" + atomicBucket + "/" + words[1]
		words = words[:2]
	}
	switch words[0] {
	case "POST":
		path, header = "/v1/kv", "Content-Type: application/x-ndjson\r\n"
		for pair := range slices.Chunk(words[1:], 2) {
			body += fmt.Sprintf(`{"key":"%s/%s","value":"%s"}`+"\n", atomicBucket, pair[0], pair[1])
		}
	case "PATCH":
		path += "?ttl=" + words[2]
	case "PUT":
		if body = words[2]; hoursOf(strings.Fields(c.line)) > 0 {
			path += "?ttl=" + words[3]
		}
	}
	if last := words[len(words)-1]; strings.HasPrefix(last, "If-") {
		header = last + "\r\n"
	}
	return fmt.Sprintf("%s %s HTTP/1.1\r\nHost: localhost\r\n%sContent-Length: %d\r\n\r\n%s",
		words[0], path, header, len(body), body)
}

func (c *connection) readLine() string {
	line, err := c.in.ReadString('\n')
	c.err = cmp.Or(c.err, err)
	return strings.TrimSuffix(line, "\r\n")
}

func (c *connection) readBlock(size int) string {
	b := make([]byte, size+len("\r\n"))
	_, err := io.ReadFull(c.in, b)
	c.err = cmp.Or(c.err, err)
	return c.space.strip(string(b[:size]))
}

// readReply reads the reply to one command. Without a reply the outcome is unknown.
func (c *connection) readReply(cmd command) (r reply) {
	switch c.protocol {
	case viaRedis:
		r = c.readRedis().reply()
	case viaMemcached:
		r = c.readMemcached(cmd)
	default:
		r = c.readHTTP(cmd)
	}
	if c.err != nil {
		return reply{unknown, c.err.Error()}
	}
	return r
}

// errorReply classifies an error of Redis or memcached that is not a result of the command.
func errorReply(text string) reply {
	if _, message, _ := strings.Cut(text, " "); strings.HasPrefix(message, "outcome unknown") {
		return reply{unknown, text}
	}
	return reply{notExecuted, text}
}

// redisValue is a RESP2 value.
type redisValue struct {
	marker byte
	text   string
	items  []redisValue
}

func (c *connection) readRedis() redisValue {
	line := c.readLine()
	if c.err != nil {
		return redisValue{}
	}
	v := redisValue{marker: line[0], text: line[1:]}
	switch size := number(v.text); {
	case v.marker != '$' && v.marker != '*':
	case size < 0:
		v.text = "nil"
	case v.marker == '$':
		v.text = c.readBlock(size)
	default:
		for range size {
			v.items = append(v.items, c.readRedis())
		}
		v.text = arrayText(v.texts())
	}
	return v
}

func (v redisValue) texts() (all []string) {
	for _, item := range v.items {
		all = append(all, item.text)
	}
	return all
}

// arrayText formats an array as sorted pairs, because the reply to HGETALL has no order.
func arrayText(items []string) string {
	var pairs []string
	for pair := range slices.Chunk(items, 2) {
		pairs = append(pairs, pair[0]+" "+pair[len(pair)-1])
	}
	slices.Sort(pairs)
	return fmt.Sprint(pairs)
}

func (v redisValue) reply() reply {
	if v.marker != '-' {
		return reply{executed, v.text}
	}
	for _, result := range []string{wrongType, notANumber, noSuchKey} {
		if strings.HasPrefix(v.text, result) {
			return reply{executed, result} // it is a statement about the key, so it has to be true
		}
	}
	return errorReply(v.text)
}

func (c *connection) readExec(commands int) (r response) {
	for range 1 + commands {
		c.readRedis() // OK and QUEUED; after an error here EXEC fails
	}
	switch v := c.readRedis(); {
	case c.err != nil:
		r.failure = &reply{unknown, c.err.Error()}
	case v.marker == '-':
		r.failure = new(errorReply(v.text))
	case v.text == "nil":
		r.failure = &reply{notExecuted, "the watched key has changed"}
	default:
		for _, item := range v.items {
			r.replies = append(r.replies, item.reply())
		}
	}
	return r
}

func (c *connection) readMemcached(cmd command) reply {
	var values []string
	for {
		line := c.readLine()
		switch words := strings.Fields(line); {
		case c.err != nil:
			return reply{}
		case words[0] == "VALUE":
			c.version = words[len(words)-1]
			values = append(values, c.readBlock(number(words[3])))
		case words[0] == "VA":
			return reply{executed, c.readBlock(number(words[1]))}
		case line == "END":
			return reply{executed, valuesOrNil(values)}
		case strings.HasSuffix(words[0], "ERROR"):
			return errorReply(line)
		case cmd.isQuiet() && words[0] == "VERSION":
			return reply{executed, anyResult}
		default:
			return reply{executed, line}
		}
	}
}

func (c *connection) readHTTP(cmd command) reply {
	resp, err := http.ReadResponse(c.in, &http.Request{Method: cmd.name()})
	if c.err = cmp.Or(c.err, err); err != nil {
		return reply{}
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	c.err, c.version = cmp.Or(c.err, err), resp.Header.Get("ETag")
	text := c.space.strip(strings.TrimSpace(string(body)))
	switch status := resp.StatusCode; {
	case status == http.StatusOK:
		return reply{executed, text}
	case status == http.StatusNotFound:
		return reply{executed, "nil"}
	case status == http.StatusNoContent || status == http.StatusPreconditionFailed:
		return reply{executed, strconv.Itoa(status)}
	case status == http.StatusGatewayTimeout,
		status == http.StatusServiceUnavailable && cmd.name() == "POST": // see docs/http.md
		return reply{unknown, resp.Status + " " + text}
	}
	return reply{notExecuted, resp.Status + " " + text}
}
