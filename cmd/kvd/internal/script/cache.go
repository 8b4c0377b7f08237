package script

import (
	"container/list"
	"crypto/sha1"
	"encoding/hex"
	"strings"
	"sync"
	"sync/atomic"

	lua "github.com/yuin/gopher-lua"

	"kvd/cmd/kvd/internal/frontend/memory"
)

// Script is the text of a script. It is compiled at its first use, which in a cluster may be on
// another node.
type Script struct {
	Hash string // the SHA-1 hash by which clients identify the script
	Text []byte // must not be modified
	Flags

	compiled atomic.Pointer[lua.FunctionProto]
	element  *list.Element // nil if the script is not cached; guarded by Cache.mu, like size
	size     int64

	analysis      sync.Once // see Calls
	calls         []Call
	hasKnownCalls bool
}

// source returns the Lua code of the script.
func (s *Script) source() string {
	source := string(s.Text)
	if s.HasShebang {
		return source[strings.IndexByte(source, '\n'):] // the newline preserves line numbers
	}
	return source
}

// Flags are the declarations in the first line of a script, such as "#!lua flags=no-writes".
type Flags struct {
	HasShebang, NoWrites bool
}

const maxTextBytes = 256 << 10

// Cache holds scripts up to a total size, and evicts the least recently used.
type Cache struct {
	mu             sync.Mutex
	byHash, byText map[string]*Script
	order          list.List // the most recently used script is first
	size, maxBytes int64
}

// SetMaxBytes sets the size of the cache. It always keeps the most recently used script.
func (c *Cache) SetMaxBytes(n int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.maxBytes = n
}

// Hash returns the SHA-1 hash of a text in hexadecimal.
func Hash(text []byte) string {
	sum := sha1.Sum(text)
	return hex.EncodeToString(sum[:])
}

// Find returns the script with a lower-case hash, or nil.
func (c *Cache) Find(hash []byte) *Script {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.touch(c.byHash[string(hash)])
}

func (c *Cache) touch(s *Script) *Script {
	if s != nil {
		c.order.MoveToFront(s.element)
	}
	return s
}

// Add returns the script with the given text, and caches it without compiling it.
func (c *Cache) Add(text []byte) (*Script, error) {
	if len(text) > maxTextBytes {
		return nil, LimitError("the script is longer than 256 KiB: pass its data as arguments")
	}

	c.mu.Lock()
	defer c.mu.Unlock()

	if s := c.touch(c.byText[string(text)]); s != nil {
		return s, nil
	}

	source := string(text)
	flags, err := parseShebang(source)
	if err != nil {
		return nil, err
	}

	if c.byHash == nil {
		c.byHash = map[string]*Script{}
		c.byText = map[string]*Script{}
	}

	s := &Script{Hash: Hash(text), Text: []byte(source), Flags: flags}
	if collision := c.byHash[s.Hash]; collision != nil { // another text with the same SHA-1 hash
		c.remove(collision)
	}

	c.byHash[s.Hash] = s
	c.byText[source] = s
	s.element = c.order.PushFront(s)
	const overhead = 512
	c.grow(s, int64(2*len(text)+overhead))
	return s, nil
}

// grow adds bytes to the size of a cached script, and evicts scripts until the cache fits.
func (c *Cache) grow(s *Script, bytes int64) {
	s.size += bytes
	c.size += bytes
	for c.size > c.maxBytes && c.order.Len() > 1 {
		c.remove(c.order.Back().Value.(*Script))
	}
}

func (c *Cache) remove(s *Script) {
	delete(c.byHash, s.Hash)
	delete(c.byText, string(s.Text))
	c.order.Remove(s.element)
	c.size -= s.size
	s.element = nil
}

// compile compiles a script, and removes it from the cache if it is invalid.
func (c *Cache) compile(s *Script, meter *memory.Meter) (*lua.FunctionProto, error) {
	source := s.source()
	needed, err := survey(source, sourceName)
	if !meter.Use(needed) {
		return nil, memory.ErrShort
	}

	// The memory is needed only during this call. Lowering Data keeps it out of later reservations,
	// but does not release the one that Use has just made.
	meter.Data -= needed
	var proto *lua.FunctionProto
	var size int64
	if err == nil {
		proto, size, err = compile(source, sourceName)
	}

	c.mu.Lock()
	defer c.mu.Unlock()

	if err != nil {
		if s.element != nil {
			c.remove(s)
		}
		return nil, Error("ERR Error compiling script (new function): " + err.Error())
	}

	if s.compiled.CompareAndSwap(nil, proto) && s.element != nil {
		c.grow(s, size)
	}
	return proto, nil
}

// Flush empties the cache.
func (c *Cache) Flush() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for c.order.Len() > 0 {
		c.remove(c.order.Back().Value.(*Script))
	}
}

// Len returns the number of cached scripts.
func (c *Cache) Len() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.order.Len()
}

func parseShebang(text string) (Flags, error) {
	if !strings.HasPrefix(text, "#!") {
		return Flags{}, nil
	}

	line, _, hasEnd := strings.Cut(text, "\n")
	words := strings.Fields(line)
	switch {
	case !hasEnd:
		return Flags{}, Error("ERR Invalid script shebang")
	case words[0] != "#!lua":
		return Flags{}, Error("ERR Unexpected engine in script shebang: " + abridge(words[0]))
	}

	flags := Flags{HasShebang: true}
	for _, option := range words[1:] {
		names, ok := strings.CutPrefix(option, "flags=")
		if !ok {
			return Flags{}, Error("ERR Unknown lua shebang option: " + abridge(option))
		}
		for name := range strings.SplitSeq(names, ",") {
			switch name {
			case "no-writes":
				flags.NoWrites = true
			case "", "no-cluster", "allow-oom", "allow-stale", "allow-cross-slot-keys":
				// These flags of Redis are accepted, and have no effect.
			default:
				return Flags{}, Error("ERR Unexpected flag in script shebang: " + abridge(name))
			}
		}
	}

	return flags, nil
}

// abridge shortens input for use in an error message.
func abridge(s string) string { return s[:min(len(s), 128)] }
