package tcp

import "time"

// This file reads input before the parser needs it. The commands that were parsed from the buffer
// must be complete, because their bytes move, and an event loop must not be running the session.

const (
	// arrivalTime is the pause after which a client counts as having sent all that it has.
	arrivalTime = time.Millisecond
	// maxBulkTime limits how long ReadBulk collects input from a slow network.
	maxBulkTime  = 20 * time.Millisecond
	maxBulkBytes = 4 << 20

	// MaxBulkCommands is the highest result of Buffer.BulkCommands.
	MaxBulkCommands = 16 << 10
	// A buffer for a bulk load reserves a command for each bulkCommandBytes. A command in a
	// transaction takes the memory of bulkCommandArgs arguments.
	bulkCommandBytes = 64
	bulkCommandArgs  = 8
)

// Received returns the number of bytes that have been read.
func (b *Buffer) Received() int64 { return b.received }

// Parsed returns the number of bytes before the next command.
func (b *Buffer) Parsed() int64 { return b.received - int64(len(b.Buf)-b.From) }

// StarvedAt returns Parsed as of the last call of Fill. The commands that have been parsed since
// begin there or later.
func (b *Buffer) StarvedAt() int64 { return b.starvedAt }

// ReadArrived buffers the input that has arrived, and reports whether it has filled the buffer.
func (b *Buffer) ReadArrived() (isFull bool) {
	b.Trim()
	b.resize(max(cap(b.Buf), b.free))
	return b.readUntil(time.Now().Add(arrivalTime))
}

// ReadBulk buffers more input than usual, if the client seems to have sent more than has been
// parsed and the node has memory to spare. The parser may then take BulkCommands commands.
func (b *Buffer) ReadBulk() {
	if b.conn == nil || (!b.Pending() && b.lastRead < minFreeBytes) {
		return
	}

	b.Trim()
	b.resize(max(cap(b.Buf), b.free))
	end := time.Now().Add(maxBulkTime)
	isFull := b.readUntil(end)
	if len(b.Buf) < minFreeBytes || !b.reserveBulk(cap(b.Buf)) {
		return
	}
	for isFull && cap(b.Buf) < maxBulkBytes && b.reserveBulk(2*cap(b.Buf)) {
		b.resize(2 * cap(b.Buf))
		isFull = b.readUntil(end)
	}
}

// BulkCommands returns for how many commands ReadBulk has reserved memory, until the next Trim.
func (b *Buffer) BulkCommands() int { return b.bulkCommands }

// MaxArgs returns how many arguments the parsed commands may have before they must be executed.
func (b *Buffer) MaxArgs() int { return max(2*b.FreeArgs(), b.bulkCommands*bulkCommandArgs/2) }

// reserveBulk reserves a buffer of the given size with its commands. All bulk loads together leave
// three quarters of the budget to the requests that cannot do without.
func (b *Buffer) reserveBulk(bytes int) bool {
	commands := min(bytes/bulkCommandBytes, MaxBulkCommands)
	next := inputSize{max(bytes, b.granted.bytes), max(commands*bulkCommandArgs, b.granted.args)}
	more := b.cost(next) - b.cost(b.granted)
	m := b.conn.server.o.Memory.Metrics()
	if (m.LimitBytes > 0 && m.UsedBytes+more > m.LimitBytes/4) || !b.conn.Account.TrySpare(more) {
		return false
	}
	b.granted = next
	b.bulkCommands = commands
	return true
}

// readUntil reads until the buffer is full, the client pauses, or the time is over. It drops any
// error, which the next Fill meets again.
func (b *Buffer) readUntil(end time.Time) (isFull bool) {
	c := b.conn
	if c == nil || c.server.isClosing.Load() {
		return false
	}
	// Await sets the deadline again, and then notices a shutdown that has begun meanwhile.
	c.hasDeadline = false
	defer func() { _ = c.SetReadDeadline(time.Time{}) }()

	for len(b.Buf) < cap(b.Buf) {
		now := time.Now()
		_ = c.SetReadDeadline(now.Add(arrivalTime))
		if err := b.read(); err != nil || now.After(end) {
			break
		}
	}
	return len(b.Buf) == cap(b.Buf)
}
