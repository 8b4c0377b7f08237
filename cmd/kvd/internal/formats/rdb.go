package formats

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/hdt3213/rdb/model"

	"kvd/cmd/kvd/internal/display"
	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/hashpages"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

var errUndecodable = errors.New("a record cannot be decoded")

// IsRDB reports whether the input is to be read as an RDB file, the snapshot format of Redis.
func (o *Options) IsRDB(in *bufio.Reader) bool {
	start, _ := startOf(in) // the next read repeats any error
	return o.Format == RDB || *o == Options{} && rdbHeader.Match(start)
}

// Dump is an RDB file that has been verified completely, so that a corrupt file causes no partial
// import.
type Dump struct {
	name      string
	file      io.ReadSeeker
	spool     *os.File // the temporary copy of an input that cannot be read twice
	decoder   rdbDecoder
	functions int64
	omitted   map[string]int64 // the number of keys of each type that kvd does not have
}

// OpenDump verifies an RDB file. in is the result of Decompress for source.
func OpenDump(ctx context.Context, name string, source io.Reader, in *bufio.Reader) (*Dump, error) {
	if !canDecodeRDB {
		return nil, &fileError{name + " is an RDB file, which a 32-bit build of kvd cannot read",
			"run kvd import on a 64-bit machine; the nodes may be on any platform"}
	}
	d := &Dump{name: name, omitted: map[string]int64{}}
	var err error
	if file, ok := source.(io.ReadSeeker); ok {
		d.file = file
	} else if in, err = d.copyWhileReading(in); err != nil {
		return nil, err
	}
	// The checksum comes first, because a corrupt length can make a record of the whole file.
	if d.functions, err = scanRDB(ctx, in, nil); err == nil {
		err = d.scan(ctx, func(r *rdbRecord, _ model.RedisObject) error {
			if r.kind != rdbString && r.kind != rdbHash {
				d.omitted[r.kind]++
			}
			return nil
		})
	}
	if err == nil {
		return d, nil
	}
	d.Close()
	if _, ok := errors.AsType[*rdbError](err); ok || errors.Is(err, errUndecodable) {
		return nil, &fileError{fmt.Sprintf("%s is truncated or corrupt: %v", name, err),
			"nothing was imported; create a new dump with: redis-cli --rdb dump.rdb"}
	}
	return nil, fmt.Errorf("%s: %w", name, err)
}

func (d *Dump) copyWhileReading(in io.Reader) (*bufio.Reader, error) {
	spool, err := os.CreateTemp("", "kvd-import-*.rdb")
	if err != nil {
		return nil, fmt.Errorf("copy %s to a temporary file: %w", d.name, err)
	}
	d.file, d.spool = spool, spool
	if err := os.Remove(spool.Name()); err != nil { // no copy remains if the process is killed
		return nil, errors.Join(err, spool.Close())
	}
	return bufio.NewReaderSize(io.TeeReader(in, spool), windowBytes), nil
}

// Close releases the temporary copy of the input, if there is one.
func (d *Dump) Close() {
	if d.spool != nil {
		_ = d.spool.Close() // its content is no longer needed
	}
}

// scan reads the file from the start, and calls fn with each record and its decoded form.
func (d *Dump) scan(ctx context.Context, fn func(*rdbRecord, model.RedisObject) error) error {
	if _, err := d.file.Seek(0, io.SeekStart); err != nil {
		return err
	}
	in, err := Decompress(d.name, d.file)
	if err != nil {
		return err
	}
	_, err = scanRDB(ctx, in, func(r *rdbRecord) error {
		object, err := d.decoder.decode(r)
		if err != nil {
			return err
		}
		return fn(r, object)
	})
	return err
}

// Omitted counts by type what the dump contains and kvd cannot store. It is "" if there is nothing.
func (d *Dump) Omitted() string {
	var all []string
	for _, kind := range slices.Sorted(maps.Keys(d.omitted)) {
		all = append(all, fmt.Sprintf("%s: %d", kind, d.omitted[kind]))
	}
	if d.functions > 0 {
		all = append(all, fmt.Sprintf("function library: %d", d.functions))
	}
	return strings.Join(all, ", ")
}

// Read calls emit with the strings and hashes of the dump as the Redis front end stores them, with
// prefix before each key. It calls skip for every other key, as the function Read does.
func (d *Dump) Read(ctx context.Context, prefix string, emit func(Pair) error,
	skip func(place, reason string, failed bool)) error {
	return d.scan(ctx, func(r *rdbRecord, object model.RedisObject) error {
		if reason, failed := whyOmitted(r, object, time.Now()); reason != "" {
			place := display.Abbreviate([]byte(object.GetKey()))
			if r.db != 0 {
				reason += fmt.Sprintf(" (database %d)", r.db)
			}
			skip(d.name, place+": "+reason, failed)
			return nil
		}
		stored := frontend.Database(r.db).StoredKey([]byte(object.GetKey()))
		root := append([]byte(prefix), stored...)
		put := func(key, value []byte) error {
			it := Pair{Key: key, Value: value, Size: int64(len(value))}
			if r.hasExpiry && bytes.Equal(key, root) {
				it.Expires = time.UnixMilli(min(r.expires, wire.MaxExpires))
			}
			return emit(it)
		}
		if s, ok := object.(*model.StringObject); ok {
			return put(root, frontend.Text(s.Value, 0))
		}
		return hashpages.Pairs(root, fieldsOf(object.(*model.HashObject)), put)
	})
}

// whyOmitted returns the reason why a key is not imported, or "". failed is set if data is lost.
func whyOmitted(r *rdbRecord, object model.RedisObject, now time.Time) (
	reason string, failed bool) {
	// A compact encoding has a 16-bit count of names and values. The library does not read past it.
	const maxCompactFields = 1<<15 - 1
	key := []byte(object.GetKey())
	h, isHash := object.(*model.HashObject)
	switch {
	case r.hasExpiry && r.expires <= now.UnixMilli():
		return "the value has already expired", false
	case r.kind != rdbString && r.kind != rdbHash:
		return "kvd does not support the type " + r.kind, true
	case r.value == nil:
		return "the " + r.kind + " is too large", true
	case r.db >= frontend.Databases:
		return "kvd has only the databases 0 to 15", true
	case r.db == 0 && frontend.IsReserved(key) || ring.IsCompanion(key):
		return "kvd reserves this key for its own use", true
	case isHash && len(h.Hash) == 0:
		return "the hash is empty", false
	case isHash && h.Encoding != model.HashEncoding && len(h.Hash) > maxCompactFields:
		return "the hash has too many fields for its compact encoding; restart Redis with a " +
			"lower hash-max-listpack-entries and create a new dump", true
	}
	return "", false
}

// fieldsOf returns the fields in order of their names, so that each import stores the same value.
func fieldsOf(h *model.HashObject) []hashpages.Field {
	fields := make([]hashpages.Field, 0, len(h.Hash))
	for _, name := range slices.Sorted(maps.Keys(h.Hash)) {
		fields = append(fields, hashpages.Field{Name: []byte(name), Value: h.Hash[name]})
	}
	return fields
}
