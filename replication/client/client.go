package client

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"sync"
	"time"

	"kvd/lsm/kv"
	"kvd/replication/wire"
)

// A response begins with a status byte. wire.DecodeResponse turns it into an error, and the result
// of a successful request follows it.

// Caller is the transport to one node. Call sends a request and appends the response to dst. It
// must be safe for concurrent use and must not retain either slice. Close closes the transport and
// makes requests in flight fail.
type Caller interface {
	Call(ctx context.Context, req, dst []byte) ([]byte, error)
	Close() error
}

// Client sends requests to a single node. It is safe for concurrent use. Concurrent requests share
// one connection and are batched into network writes, so throughput grows with concurrency.
//
// The errors ErrNotFound, *KeySizeError, *ValueSizeError and *CorruptError of the node's storage
// engine are returned as they are. ErrDiskFull, ErrReadOnly, ErrClosed, ErrOverloaded and
// ErrDraining are wrapped in a *RemoteError. A write that gets no response returns ErrInDoubt.
type Client struct {
	caller  Caller
	inDoubt error
	buffer  sync.Pool // of *[]byte, for encoded requests and responses
}

// NewClient returns a client that uses the transport c and closes it on Close.
//
// An error of c that matches inDoubt (errors.Is) means that the request may have been executed. Any
// other error means that it was not. If inDoubt is nil, every transport error is treated as an
// unknown outcome.
func NewClient(c Caller, inDoubt error) *Client {
	return &Client{caller: c, inDoubt: inDoubt,
		buffer: sync.Pool{New: func() any { return new([]byte) }}}
}

// Close closes the connection.
func (c *Client) Close() error { return c.caller.Close() }

// Get appends the value of key to dst. It returns ErrNotFound if the key has no value. On any
// error, dst is returned unchanged.
func (c *Client) Get(ctx context.Context, key, dst []byte) ([]byte, error) {
	if err := checkKey(key); err != nil {
		return dst, err
	}
	out, err := c.roundTrip(ctx, &wire.Request{Kind: wire.KindGet, Key: key}, dst)
	if err != nil {
		return dst, err
	}
	// Remove the status byte, which precedes the value in out.
	copy(out[len(dst):], out[len(dst)+1:])
	return out[:len(out)-1], nil
}

// Put sets the value of key. If it returns nil, the write has the durability d.
func (c *Client) Put(ctx context.Context, key, value []byte, d kv.Durability) error {
	if err := checkKey(key); err != nil {
		return err
	}
	if len(value) > kv.MaxValueBytes {
		return &kv.ValueSizeError{Bytes: len(value)}
	}
	return c.write(ctx, &wire.Request{Kind: wire.KindPut, Durability: d, Key: key, Value: value})
}

// Delete deletes key. It is not an error if the key does not exist.
func (c *Client) Delete(ctx context.Context, key []byte, d kv.Durability) error {
	if err := checkKey(key); err != nil {
		return err
	}
	return c.write(ctx, &wire.Request{Kind: wire.KindDelete, Durability: d, Key: key})
}

// Apply applies the writes of b atomically and does not modify b. It returns an *ApplySizeError if
// the encoded batch exceeds wire.MaxApplyBytes. A member of a cluster executes the batch like
// [ClusterClient.Apply] at QUORUM.
func (c *Client) Apply(ctx context.Context, b *kv.Batch, d kv.Durability) error {
	if err := wire.CheckBatch(b); err != nil {
		return err
	}
	buf := c.buffer.Get().(*[]byte)
	defer c.recycle(buf)
	*buf = wire.AppendOperations((*buf)[:0], b)
	if len(*buf) > wire.MaxApplyBytes {
		return &wire.ApplySizeError{Bytes: len(*buf)}
	}
	return c.write(ctx, &wire.Request{Kind: wire.KindApply, Durability: d, Ops: *buf})
}

// Ping checks that the node responds.
func (c *Client) Ping(ctx context.Context) error {
	return c.command(ctx, &wire.Request{Kind: wire.KindPing})
}

// Flush writes the node's memtable to an SSTable. If it returns nil, all writes that preceded the
// call are durable, whatever durability they requested.
func (c *Client) Flush(ctx context.Context) error {
	return c.command(ctx, &wire.Request{Kind: wire.KindFlush})
}

// Compact compacts the SSTables that hold keys in [lower, upper) into the bottom level. An empty
// bound means unbounded.
func (c *Client) Compact(ctx context.Context, lower, upper []byte) error {
	return c.command(ctx, &wire.Request{Kind: wire.KindCompact, Lower: lower, Upper: upper})
}

// Checkpoint makes the node write a consistent copy of its database to dir. The path must be
// absolute and must not exist yet. It refers to the node's machine. If it is not on the file system
// of the database, the node copies the SSTables instead of linking them. The node abandons the
// copy if the deadline of ctx passes or the connection closes.
func (c *Client) Checkpoint(ctx context.Context, dir string) error {
	return c.command(ctx, &wire.Request{Kind: wire.KindCheckpoint, Dir: []byte(dir)})
}

// Backup makes the node save its database to the object store at url, as its part of the backup
// taken at the given moment. It returns the server's report as JSON.
func (c *Client) Backup(ctx context.Context, url string, moment time.Time) (json.RawMessage,
	error) {
	return c.backup(ctx, url, moment, false)
}

// TakeOverBackups is like [Client.Backup], but uses the location even if it holds the backups of
// another database or of another copy of this one, or has lost those of the node.
func (c *Client) TakeOverBackups(ctx context.Context, url string, moment time.Time) (
	json.RawMessage, error) {
	return c.backup(ctx, url, moment, true)
}

func (c *Client) backup(ctx context.Context, url string, moment time.Time, takeOver bool) (
	json.RawMessage, error) {
	out, err := c.roundTrip(ctx, &wire.Request{Kind: wire.KindBackup, URL: []byte(url),
		Moment: uint64(moment.Unix()), TakeOver: takeOver}, nil)
	if err != nil {
		return nil, err
	}
	return out[1:], nil
}

// Scrub makes the node read and verify all its data on disk. Corruption is listed in the report and
// is not returned as an error.
func (c *Client) Scrub(ctx context.Context) (report kv.ScrubReport, err error) {
	out, err := c.roundTrip(ctx, &wire.Request{Kind: wire.KindScrub}, nil)
	if err != nil {
		return report, err
	}
	if err := json.Unmarshal(out[1:], &report); err != nil {
		return report, fmt.Errorf("decode scrub report: %w", err)
	}
	return report, nil
}

// ErrNoCluster is returned for a cluster request to a standalone node.
var ErrNoCluster = errors.New("the node is a standalone node, not a member of a cluster")

// Ring returns the node's view of the cluster. It returns ErrNoCluster for a standalone node.
func (c *Client) Ring(ctx context.Context) (r wire.Ring, err error) {
	op := wire.Op{Kind: wire.KindRing}
	resp, err := c.call(ctx, op.AppendTo(nil), nil)
	if err != nil {
		return r, err
	}
	body, err := wire.DecodeResponse(resp)
	if errors.Is(err, wire.ErrBadRequest) {
		return r, ErrNoCluster
	}
	if err != nil {
		return r, err
	}
	return r, json.Unmarshal(body, &r)
}

// Status returns the node's status, a replication.Status encoded as JSON.
func (c *Client) Status(ctx context.Context) (json.RawMessage, error) {
	out, err := c.roundTrip(ctx, &wire.Request{Kind: wire.KindStatus}, nil)
	if err != nil {
		return nil, err
	}
	return out[1:], nil
}

// write sends a request that changes data. It returns ErrInDoubt if the request may have been
// executed but no valid response arrived.
func (c *Client) write(ctx context.Context, r *wire.Request) error {
	buf := c.buffer.Get().(*[]byte)
	defer c.recycle(buf)

	*buf = r.AppendTo((*buf)[:0])
	if err := ctx.Err(); err != nil {
		return err // nothing was sent
	}

	reply := c.buffer.Get().(*[]byte)
	defer c.recycle(reply)

	out, err := c.call(ctx, *buf, (*reply)[:0])
	*reply = out
	if err != nil {
		return c.callError(err)
	}

	_, err = wire.DecodeResponse(out)
	if _, malformed := errors.AsType[*wire.MessageError](err); malformed {
		return fmt.Errorf("%w: %w", wire.ErrInDoubt, err) // the response is unreadable
	}
	return err
}

// call passes a request to the transport.
func (c *Client) call(ctx context.Context, req, dst []byte) ([]byte, error) {
	out, err := c.caller.Call(ctx, req, dst)
	return out, transportError(err)
}

// callError wraps the transport error of a write in ErrInDoubt, unless the transport guarantees
// that the write was not executed.
func (c *Client) callError(err error) error {
	if c.inDoubt != nil && !errors.Is(err, c.inDoubt) {
		return err
	}
	return fmt.Errorf("%w: %w", wire.ErrInDoubt, err)
}

func (c *Client) command(ctx context.Context, r *wire.Request) error {
	_, err := c.roundTrip(ctx, r, nil)
	return err
}

// roundTrip sends r and appends the whole response, including the status byte, to dst.
func (c *Client) roundTrip(ctx context.Context, r *wire.Request, dst []byte) ([]byte, error) {
	buf := c.buffer.Get().(*[]byte)
	defer c.recycle(buf)
	*buf = r.AppendTo((*buf)[:0])
	out, err := c.call(ctx, *buf, dst)
	if err != nil {
		return dst, err
	}
	if _, err := wire.DecodeResponse(out[len(dst):]); err != nil {
		return dst, err
	}
	return out, nil
}

// maxRecycledBytes is the capacity of the largest buffer that is pooled, so that one large value
// does not pin its memory indefinitely.
const maxRecycledBytes = 256 << 10

func (c *Client) recycle(buf *[]byte) {
	if cap(*buf) <= maxRecycledBytes {
		c.buffer.Put(buf)
	}
}

func checkKey(key []byte) error {
	if len(key) == 0 || len(key) > kv.MaxKeyBytes {
		return &kv.KeySizeError{Bytes: len(key)}
	}
	return nil
}
