package jsonform

import (
	"encoding/base64"
	"strconv"

	"kvd/replication/client"
	"kvd/replication/ring"
)

// This file defines the JSON Lines form of a change feed. A batch has one line for each changed
// key, and a last line with the cursor from which to continue. See client.Changes for the meaning
// of a reset, a current batch and an obstacle.

// ResetJSON is the line of a change feed that tells a watcher to forget the keys of partitions.
type ResetJSON struct {
	Reset []ring.Partition `json:"reset,omitempty"`
}

// BatchEndJSON is the last line of a batch of changes.
type BatchEndJSON struct {
	Cursor   string `json:"cursor"`
	Current  bool   `json:"current"`
	Obstacle string `json:"obstacle,omitempty"`
	// The reset is here only if the batch is a whole HTTP response. In a stream, it is a line of
	// its own before the keys.
	ResetJSON
}

// MakeBatchEndJSON returns the last line of a batch.
func MakeBatchEndJSON(batch *client.Changes) BatchEndJSON {
	j := BatchEndJSON{Cursor: FormatCursor(batch.Cursor), Current: batch.IsCurrent}
	if batch.Obstacle != nil {
		j.Obstacle = batch.Obstacle.Error()
	}
	return j
}

// FormatCursor returns the cursor of a change feed as text that needs no escaping in a URL.
func FormatCursor(cursor []byte) string { return base64.RawURLEncoding.EncodeToString(cursor) }

// ParseCursor reverses FormatCursor. It ignores line breaks.
func ParseCursor(text string) ([]byte, error) { return base64.RawURLEncoding.DecodeString(text) }

// Change writes the line of Values with the key's partition. For a key without values, the line has
// "deleted":true instead of a value.
func (w *JSONWriter) Change(c *client.Change) error {
	if len(c.Values.All) == 0 {
		w.field(`{"key`, c.Key)
		w.text(`,"deleted":true`)
	} else {
		w.values(c.Key, c.Values)
	}
	w.text(`,"partition":` + strconv.Itoa(int(c.Partition)) + "}\n")
	return w.err
}
