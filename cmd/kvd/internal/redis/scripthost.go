package redis

import (
	"bytes"
	"cmp"
	"slices"
	"strconv"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/redis/resp"
	"kvd/cmd/kvd/internal/script"
)

const (
	errScriptUnknown replyError = "ERR Unknown Redis command called from script"
	errScriptArity   replyError = "ERR Wrong number of args calling Redis command from script"
	errScriptCommand replyError = "ERR This Redis command is not allowed from script"
	errScriptWrites  replyError = "ERR Write commands are not allowed from read-only scripts."
)

// scriptHost executes the commands that one script sends with redis.call. It implements
// script.Host. They all belong to one step of the transaction, that of the EVAL, and so are
// committed or discarded together.
type scriptHost struct {
	outer    *call // the EVAL
	inner    call  // the current command
	txn      scriptTxn
	reply    resp.Writer
	reserved int // the memory that is charged for reply
	db       frontend.Database
	mayWrite bool
}

func newScriptHost(c *call, db frontend.Database, mayWrite bool) *scriptHost {
	h := &scriptHost{outer: c, txn: scriptTxn{Txn: c.Txn}, db: db, mayWrite: mayWrite}
	h.inner = call{Metered: frontend.Metered{Txn: &h.txn, Meter: c.Meter}, Writer: &h.reply,
		prefix: c.prefix, workBytes: c.workBytes}
	return h
}

// scriptTxn is the transaction as the commands of a script see it. It records whether the current
// command has written or failed. A transaction can discard only a whole step, so a command that
// fails after it has written cannot be undone alone, and has to abort the script.
type scriptTxn struct {
	frontend.Txn
	hasWritten bool
	failure    error

	memory script.Memory  // nil if there is no accounting
	sizes  map[string]int // for each key that the script has used, the size of its buffered write
}

// noteKey charges the script for the transaction's record of a key.
func (t *scriptTxn) noteKey(key []byte) {
	if _, isKnown := t.sizes[string(key)]; isKnown || t.memory == nil {
		return
	}
	if t.sizes == nil {
		t.sizes = map[string]int{}
	}
	const overhead = 320
	t.sizes[string(key)] = 0
	t.memory.Hold(2*len(key) + overhead) // the transaction and sizes each have a copy
}

// noteWrite charges the script for a buffered write, which replaces an earlier one of the key.
func (t *scriptTxn) noteWrite(key, value []byte) {
	t.hasWritten = true
	if t.memory == nil {
		return
	}
	t.noteKey(key)
	t.memory.Hold(len(value) - t.sizes[string(key)])
	t.sizes[string(key)] = len(value)
}

func (t *scriptTxn) IsAtomic() bool { return frontend.IsAtomic(t.Txn) }

func (t *scriptTxn) PrefersPages() bool { return frontend.PrefersPages(t.Txn) }

func (t *scriptTxn) HasNewFeatures() bool { return frontend.HasNewFeatures(t.Txn) }

func (t *scriptTxn) Fail(err error) { t.failure = cmp.Or(t.failure, err) }

func (t *scriptTxn) Put(key, value []byte, expires int64) {
	t.noteWrite(key, value)
	t.Txn.Put(key, value, expires)
}

func (t *scriptTxn) PutFor(key, value []byte, ttl int64) {
	t.noteWrite(key, value)
	t.Txn.PutFor(key, value, ttl)
}

func (t *scriptTxn) Delete(key []byte) {
	t.noteWrite(key, nil)
	t.Txn.Delete(key)
}

// Call executes a command for the script, and returns its reply. The script sees only the errors
// that are the command's own fault, as error replies. Any other error is returned, and aborts it. A
// failed read is reported in neither way: it fails the step of the EVAL, whatever the script makes
// of the missing value.
func (h *scriptHost) Call(args [][]byte, isResp3 bool, memory script.Memory) ([]byte, error) {
	h.reply = resp.Writer{Out: h.reply.Out[:0], V3: isResp3, Memory: h}
	h.txn.hasWritten = false
	h.txn.failure = nil
	h.txn.memory = memory
	meter := h.outer.Meter
	data := meter.Data
	before := h.txn.Bytes() + len(h.inner.keyBuf)
	err := h.execute(args)
	if memory != nil { // the transaction keeps the values that it has read
		meter.Data = data // from here on they count as memory of the script
		memory.Hold(h.txn.Bytes() + len(h.inner.keyBuf) - before)
	}

	err = cmp.Or(meter.Err(), h.txn.failure, err)
	mustAbort := !isOwnError(err) || h.txn.hasWritten // see scriptTxn
	switch {
	case h.reply.Full:
		return nil, errTooLarge
	case err != nil && mustAbort:
		return nil, err
	case err != nil:
		h.reply.Out = h.reply.Out[:0]
		h.reply.Error(formatError(err))
	}
	return h.reply.Out, nil
}

// ReserveReply charges for the reply to a command while it grows. One MGET can repeat a large value
// thousands of times.
func (h *scriptHost) ReserveReply(size int) bool {
	more := max(size-h.reserved, 0)
	h.reserved += more
	if h.txn.memory == nil {
		return h.outer.Meter.Use(more)
	}
	return h.txn.memory.Hold(more)
}

// execute parses, authorizes and runs one command of the script.
func (h *scriptHost) execute(args [][]byte) error {
	r, err := h.parse(args)
	if err == nil {
		// Lists and sorted sets stay decoded between commands (see openedSet). prepare writes those
		// that this command needs in their stored form.
		err = h.inner.opened.prepare(&r, h.outer.Meter)
		h.txn.hasWritten = false // those were the writes of earlier commands
	}

	switch {
	case err != nil:
		return err
	case r.name == "select": // it lasts until the script ends
		db, err := parseDatabase(args[1])
		if err == nil {
			h.db = db
			h.reply.Status("OK")
		}
		return err
	case r.name == "time": // by the clock that judges expiry, which stands still during the script
		now := h.txn.Now()
		h.reply.Array(2)
		h.reply.Text(strconv.FormatInt(now/1000, 10))
		h.reply.Text(strconv.FormatInt(now%1000*1000, 10))
		return nil
	case r.name == "keys" || r.name == "scan":
		return h.listKeys(&r)
	case r.on == nil || r.flags&scripted != 0:
		return errScriptCommand
	case r.flags&writes != 0 && !h.mayWrite:
		return errScriptWrites
	}

	if err := h.authorize(&r); err != nil {
		return err
	}

	h.inner.request = r
	h.inner.authorized = &r
	h.inner.nextKey = 0
	h.inner.Metered.Writes = r.flags&writes != 0
	if err = r.on(&h.inner); err == nil {
		// In a cache bucket, some commands must rewrite a key that they have not changed.
		h.inner.renewDefaultTTL(h.outer.Txn)
	}
	return cmp.Or(h.inner.opened.settle(&r, &h.txn), err)
}

// finish writes the collections that the script has changed, after it has ended.
func (h *scriptHost) finish() error {
	h.txn.failure = nil
	h.txn.memory = nil
	err := h.inner.opened.saveAll()
	return cmp.Or(h.txn.failure, err)
}

func (h *scriptHost) parse(args [][]byte) (request, error) {
	c, err := find(args)
	switch {
	case err == nil:
		r := request{c, args}
		r.qualify(h.db)
		return r, nil
	case len(args[0]) <= longestName && commands[string(bytes.ToLower(args[0]))] != nil:
		return request{}, errScriptArity
	}
	return request{}, errScriptUnknown
}

// authorize checks the keys of a command. A command without keys needs only an authenticated user,
// which the script has.
func (h *scriptHost) authorize(r *request) error {
	// These are the rights for the first key, and for each further key.
	need, rest := r.needs()
	first, last := r.keys.span(r.args)
	hasKeys := first <= last
	// A need of 0 denies the command to everyone; see frontend.Need.
	needsMoreThanUser := need == 0 || need == frontend.Admin || r.rule.pattern != nil
	if !hasKeys && needsMoreThanUser {
		return errScriptCommand
	}

	for i := first; i <= last; i += r.keys.step {
		key := slices.Concat(h.outer.prefix, r.args[i])
		if err := h.outer.user.AllowKey(need, key); err != nil {
			return denial(err, errNoKeyPermission)
		}
		h.txn.noteKey(key)
		need = rest
	}
	return nil
}

// Allows implements script.Host.
func (h *scriptHost) Allows(args [][]byte) (isAllowed, isValid bool) {
	r, err := h.parse(args)
	return err == nil && h.authorize(&r) == nil, r.command != nil
}

// Confirm implements script.Host.
func (h *scriptHost) Confirm() error { return frontend.ConfirmReads(h.outer.Txn) }
