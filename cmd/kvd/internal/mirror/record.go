package mirror

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"time"

	"kvd/lsm/kv"
	"kvd/replication/client"
)

const (
	// recordBucket holds the records. It may have any conflict resolution rule: after concurrent
	// writes, the newest of a record's values is as valid as any.
	recordBucket = "kvd-mirror/"
	// recordPrefix is followed by the name of a mirror in the key of its record. With the hash tag,
	// listing the records of the other site takes one request, not one for each partition.
	recordPrefix = recordBucket + "{all}/"
	// promotedSuffix ends the key of the final record, which "kvd mirror promote" writes when the
	// target takes over from the source. It has a key of its own so that a late write of the mirror
	// cannot replace it. Nodes recognize the key, and store it even on a full disk.
	promotedSuffix = "/promoted"
	recordFormat   = 1
)

// record is the state of a mirror. It is stored in the target, as JSON.
type record struct {
	Format int    `json:"format"`
	Name   string `json:"name"`
	Prefix []byte `json:"prefix"`
	User   string `json:"user"`   // of the mirror in the target
	Source string `json:"source"` // its identity; see side.identify and lossID
	Target string `json:"target"` // CompleteAt is valid only while the target has this identity

	Baseline []byte `json:"baseline,omitempty"` // to detect a loss in the source; see guard.go
	// The cursors are the positions from which a restart follows the changes of each site.
	SourceCursor []byte `json:"source_cursor,omitempty"`
	TargetCursor []byte `json:"target_cursor,omitempty"`
	IsCopying    bool   `json:"copying,omitempty"`  // all keys are being compared
	Compared     int64  `json:"compared,omitempty"` // keys that this process has compared so far
	Problem      string `json:"problem,omitempty"`
	IsStopped    bool   `json:"stopped,omitempty"` // because of the problem

	// Inconsistent lists at most 32 hash tags that the target may have in a state that the source
	// never had. With HasMoreInconsistent, this also applies to tags that are not listed.
	Inconsistent        [][]byte `json:"inconsistent_tags,omitempty"`
	HasMoreInconsistent bool     `json:"more_inconsistent,omitempty"`

	// VersionBound is at least every version that the source issued before VersionBoundAt. It
	// keeps the versions of linearizable keys increasing across a promotion; see versions.go.
	VersionBound   uint64    `json:"version_bound,omitempty"`
	VersionBoundAt time.Time `json:"version_bound_at,omitzero"`

	// CompleteAt is the time before which the target has all writes, or zero. Like SavedAt, it is
	// by the clock of the mirror.
	CompleteAt time.Time `json:"complete_at,omitzero"`
	SavedAt    time.Time `json:"saved_at"`
	PromotedAt time.Time `json:"promoted_at,omitzero"`
}

var errNoRecord = errors.New("the target has no mirror with this name")

func (r *record) isPromoted() bool { return !r.PromotedAt.IsZero() }

// stop records the error that ends the mirror. After a loss of data, it also changes the recorded
// identity of the source, so that the mirror does not resume until the operator accepts the loss.
func (r *record) stop(err error) {
	r.Problem = err.Error()
	r.IsStopped = true
	if errors.Is(err, client.ErrDataLost) {
		r.Source = lossID(r.Source, r.Baseline)
	}
}

func decodeRecord(key, data []byte) (*record, error) {
	r := new(record)
	if err := json.Unmarshal(data, r); err != nil || r.Format != recordFormat ||
		len(r.Prefix) == 0 || string(r.key()) != string(key) {
		return nil, fmt.Errorf("the key %q is not the record of a mirror, or a later version has "+
			"written it; delete the key or upgrade kvd", key)
	}
	return r, nil
}

func (r *record) key() []byte {
	if r.isPromoted() {
		return []byte(recordPrefix + r.Name + promotedSuffix)
	}
	return []byte(recordPrefix + r.Name)
}

// loadRecord returns the record of a mirror, or errNoRecord.
func loadRecord(ctx context.Context, target side, name string) (*record, error) {
	keys := [][]byte{[]byte(recordPrefix + name + promotedSuffix), []byte(recordPrefix + name)}
	all, err := target.GetAll(ctx, keys, client.ReadOptions{Strict: true})
	if err != nil {
		return nil, fmt.Errorf("read the record of the mirror: %w", err)
	}
	for i, v := range all {
		if len(v.All) > 0 {
			return decodeRecord(keys[i], v.All[0])
		}
	}
	return nil, errNoRecord
}

// activeRecords returns the mirrors of which s is the target, except for the promoted ones.
func activeRecords(ctx context.Context, s side) (map[string]*record, error) {
	records := map[string]*record{}
	var promoted []string
	prefix := []byte(recordPrefix)
	err := s.Scan(ctx, prefix, kv.AppendPrefixEnd(nil, prefix), 0, client.ReadOptions{Strict: true},
		func(key []byte, values [][]byte) (err error) {
			name, isPromoted := strings.CutSuffix(string(key[len(prefix):]), promotedSuffix)
			if isPromoted {
				promoted = append(promoted, name)
				return nil
			}
			records[name], err = decodeRecord(key, values[0])
			return err
		})

	if err != nil {
		return nil, fmt.Errorf("list the mirrors under %s in the %s: %w", recordBucket, s.name,
			err)
	}

	for _, name := range promoted {
		delete(records, name)
	}
	return records, nil
}

func (r *record) save(ctx context.Context, target side) error {
	r.SavedAt = time.Now()
	data, err := json.Marshal(r)
	if err == nil {
		_, err = target.Put(ctx, r.key(), data, client.WriteOptions{Strict: true})
	}
	if err != nil {
		return fmt.Errorf("write the record of the mirror: %w", err)
	}
	return nil
}
