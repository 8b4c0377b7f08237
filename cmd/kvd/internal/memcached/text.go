package memcached

import (
	"bytes"
	"strconv"
)

// lineCommand describes a command of the text or the meta protocol, which share a connection. A
// command on the server, such as stats, has the field server, and a command on keys has a verb. A
// command with missing arguments gets the same reply as an unknown command: errUnknown, the bare
// "ERROR".
type lineCommand struct {
	server  *serverCommand
	verb    verb
	options options
	// read parses the words after the command's name.
	read           func(q *request, words [][]byte) error
	hasValue       bool // a data block follows the command line
	acceptsNoreply bool
}

var lineCommands = map[string]*lineCommand{
	"set":     storageCommand(verbSet),
	"add":     storageCommand(verbAdd),
	"replace": storageCommand(verbReplace),
	"append":  storageCommand(verbAppend),
	"prepend": storageCommand(verbPrepend),
	"cas": {verb: verbSet, options: comparesCAS, read: (*request).readCas, hasValue: true,
		acceptsNoreply: true},
	"get":  {verb: verbGet, options: returnsValue, read: (*request).setKeys},
	"gets": {verb: verbGet, options: returnsValue | returnsCAS, read: (*request).setKeys},
	"gat":  {verb: verbGet, options: returnsValue | setsExpiry, read: (*request).readTouchKeys},
	"gats": {verb: verbGet, options: returnsValue | setsExpiry | returnsCAS,
		read: (*request).readTouchKeys},
	"incr":   updateCommand(verbIncr, returnsValue, (*request).readDelta),
	"decr":   updateCommand(verbDecr, returnsValue, (*request).readDelta),
	"touch":  updateCommand(verbTouch, setsExpiry, (*request).readTouch),
	"delete": updateCommand(verbDelete, 0, (*request).readDelete),

	"flush_all": {server: flushCommand, read: (*request).readWords, acceptsNoreply: true},
	"verbosity": {server: verbosityCommand, read: (*request).readLevel, acceptsNoreply: true},
	"version":   {server: versionCommand, read: (*request).readWords},
	"stats":     {server: statsCommand, read: (*request).readWords},
	"quit":      {server: quitCommand, read: (*request).readNothing},

	"mg": {verb: verbGet, read: (*request).readMetaGet},
	"ms": {verb: verbSet, read: (*request).readMetaSet, hasValue: true},
	"md": {verb: verbDelete, read: (*request).readMetaDelete},
	"ma": {verb: verbIncr, read: (*request).readMetaArithmetic},
	"me": {verb: verbGet, options: returnsCAS | returnsTTL, read: (*request).readMetaDebug},
	"mn": {server: noopCommand, read: (*request).readWords},
}

func storageCommand(v verb) *lineCommand {
	return &lineCommand{verb: v, read: (*request).readStore, hasValue: true, acceptsNoreply: true}
}

func updateCommand(v verb, o options, read func(*request, [][]byte) error) *lineCommand {
	return &lineCommand{verb: v, options: o, read: read, acceptsNoreply: true}
}

// parse parses the words after the command's name into q.
func (c *lineCommand) parse(q *request, words [][]byte) error {
	last := len(words) - 1
	isKey := c.server == nil && last == 0 // "noreply" is a valid key
	if c.acceptsNoreply && last >= 0 && !isKey && string(words[last]) == "noreply" {
		words = words[:last]
		q.isNoreply = true
	}
	q.server = c.server
	q.verb = c.verb
	q.options = c.options
	return c.read(q, words)
}

// mayHaveValue reports whether a data block may follow the line of an unknown command. A command
// announces the size of its block, so a line without a digit has none, unless it is a storage
// command in the wrong case. The administrative commands of memcached have none either.
func mayHaveValue(name, line []byte) bool {
	switch string(name) {
	case "cache_memlimit", "lru", "lru_crawler", "slabs":
		return false
	}
	c := lineCommands[string(bytes.ToLower(name))]
	return (c != nil && c.hasValue) || bytes.ContainsAny(line, "0123456789")
}

// readStore parses "key flags exptime size". It sets size even if another argument is invalid,
// because the data block still follows and must be skipped.
func (q *request) readStore(words [][]byte) error {
	const keyAt, flagsAt, lifetimeAt, sizeAt, all = 0, 1, 2, 3, 4
	switch {
	case len(words) < all:
		return errUnknown
	case len(words) > all:
		return errBadLine
	}

	if err := q.readSize(words[sizeAt]); err != nil {
		return err
	}

	flags, err := strconv.ParseUint(string(words[flagsAt]), 10, 32)
	if err != nil || q.readExptime(words[lifetimeAt]) != nil {
		return errBadLine
	}
	q.flags = uint32(flags)
	return q.setKeys(words[keyAt:flagsAt])
}

func (q *request) readSize(word []byte) error {
	size, err := strconv.ParseUint(string(word), 10, 31)
	if err != nil {
		return errBadLine
	}
	q.size = int(size)
	return nil
}

// readCas parses "key flags exptime size cas".
func (q *request) readCas(words [][]byte) (err error) {
	last := len(words) - 1
	if last < 0 {
		return errUnknown
	}
	if err = q.readStore(words[:last]); err != nil {
		return err
	}
	q.cas, err = strconv.ParseUint(string(words[last]), 10, 64)
	if err != nil {
		return errBadLine
	}
	return nil
}

// readDelta parses "key delta".
func (q *request) readDelta(words [][]byte) (err error) {
	if len(words) != 2 {
		return errUnknown
	}
	q.delta, err = strconv.ParseUint(string(words[1]), 10, 64)
	if err != nil {
		return errNoDelta
	}
	return q.setKeys(words[:1])
}

// readTouch parses "key exptime".
func (q *request) readTouch(words [][]byte) error {
	if len(words) != 2 {
		return errUnknown
	}
	if err := q.readExptime(words[1]); err != nil {
		return err
	}
	return q.setKeys(words[:1])
}

// readTouchKeys parses "exptime key ...".
func (q *request) readTouchKeys(words [][]byte) error {
	if len(words) < 2 {
		return errUnknown
	}
	if err := q.readExptime(words[0]); err != nil {
		return err
	}
	return q.setKeys(words[1:])
}

// readDelete parses "key", optionally followed by the 0 that old clients send.
func (q *request) readDelete(words [][]byte) error {
	switch {
	case len(words) == 0:
		return errUnknown
	case len(words) > 2 || (len(words) == 2 && string(words[1]) != "0"):
		return errBadDelete
	}
	return q.setKeys(words[:1])
}

func (q *request) readNothing(words [][]byte) error {
	if len(words) > 0 {
		return errUnknown
	}
	return nil
}

// readLevel validates and ignores the argument of verbosity.
func (q *request) readLevel(words [][]byte) error {
	if len(words) == 0 {
		return errUnknown
	}
	if _, err := strconv.ParseUint(string(words[0]), 10, 32); err != nil {
		return errBadLine
	}
	return nil
}

// readWords keeps the arguments for the command to interpret.
func (q *request) readWords(words [][]byte) error {
	q.words = words
	return nil
}

func (q *request) readExptime(word []byte) (err error) {
	q.exptime, err = strconv.ParseInt(string(word), 10, 64)
	if err != nil {
		return errExptime
	}
	return nil
}

func appendLine(out []byte, line string) []byte { return append(append(out, line...), newline...) }

// appendBlock ends a line and appends a data block.
func appendBlock(out, data []byte) []byte {
	return append(append(append(out, newline...), data...), newline...)
}

func (q *request) appendTextResult(out, key []byte, r *result) []byte {
	switch {
	case q.verb == verbGet && r.status == statusMissing:
		return out
	case q.verb == verbGet:
		out = append(append(append(out, "VALUE "...), key...), ' ')
		out = append(strconv.AppendUint(out, uint64(r.flags), 10), ' ')
		out = strconv.AppendInt(out, int64(r.size), 10)
		if q.has(returnsCAS) {
			out = strconv.AppendUint(append(out, ' '), r.cas, 10)
		}
		return appendBlock(out, r.value)
	case q.isNotStored(r.status):
		return appendLine(out, "NOT_STORED")
	case r.status == statusMissing:
		return appendLine(out, "NOT_FOUND")
	case r.status == statusModified:
		return appendLine(out, "EXISTS")
	case q.verb == verbIncr, q.verb == verbDecr:
		return append(append(out, r.value...), newline...)
	case q.verb == verbTouch:
		return appendLine(out, "TOUCHED")
	case q.verb == verbDelete:
		return appendLine(out, "DELETED")
	}

	return appendLine(out, "STORED")
}

func appendTextReply(out []byte, r *reply) []byte {
	for _, stat := range r.stats {
		out = appendLine(out, "STAT "+stat[0]+" "+stat[1])
	}
	switch {
	case r.word == "":
		return out
	case r.data == "":
		return appendLine(out, r.word)
	}
	return appendLine(out, r.word+" "+r.data)
}
