package systemtest

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"syscall"

	"kvd/replication/client"
)

// numberChange is the part of a transaction that concerns one key. A key without a value counts as 0.
type numberChange struct {
	key string
	// Unless add is set, the key must still have the revision, and gets the value.
	revision uint64
	value    int
	add      int // must not make the number negative
}

// numberState is what a transaction has read.
type numberState struct {
	value    int
	revision uint64
}

// transactor sends transactions on numbers through one protocol. Its errors match client.ErrCondition,
// client.ErrInDoubt and client.ErrCrossTag as those of the Go client do.
type transactor interface {
	snapshot(ctx context.Context, keys []string) ([]numberState, error)
	commit(ctx context.Context, changes []numberChange) error
}

func numberIn(value string) int {
	n, _ := strconv.Atoi(value)
	return n
}

func (e nativeEndpoint) snapshot(ctx context.Context, keys []string) (states []numberState, _ error) {
	var txn client.Txn
	for _, key := range keys {
		txn.Reads = append(txn.Reads, []byte(key))
	}
	result, err := e.Transact(ctx, txn)
	for _, read := range result.Reads {
		states = append(states, numberState{numberIn(string(read.Value)), read.Revision})
	}
	return states, err
}

func (e nativeEndpoint) commit(ctx context.Context, changes []numberChange) error {
	var txn client.Txn
	for _, c := range changes {
		w, when := client.TxnWrite{Key: []byte(c.key)}, client.IfRevision(c.revision)
		switch {
		case c.add != 0:
			w.Add, w.By, when = true, int64(c.add), client.IfAtLeast(int64(-c.add))
		case c.value == 0:
			w.Delete = true
		default:
			w.Value = fmt.Append(nil, c.value)
		}
		txn.Checks = append(txn.Checks, client.Check{Key: w.Key, If: when})
		txn.Writes = append(txn.Writes, w)
	}
	_, err := e.Transact(ctx, txn)
	return err
}

type jsonObject = map[string]any

func (e httpEndpoint) snapshot(ctx context.Context, keys []string) ([]numberState, error) {
	var reads []jsonObject
	for _, key := range keys {
		reads = append(reads, jsonObject{"key": key})
	}
	return e.transact(ctx, jsonObject{"reads": reads})
}

func (e httpEndpoint) commit(ctx context.Context, changes []numberChange) error {
	var checks, writes []jsonObject
	for _, c := range changes {
		check, write := jsonObject{"key": c.key, "revision": fmt.Sprint(c.revision)}, jsonObject{"key": c.key}
		switch {
		case c.add != 0:
			write["add"], check = c.add, jsonObject{"key": c.key, "at_least": -c.add}
		case c.value == 0:
			write["delete"] = true
		default:
			write["value"] = fmt.Sprint(c.value)
		}
		checks, writes = append(checks, check), append(writes, write)
	}
	_, err := e.transact(ctx, jsonObject{"checks": checks, "writes": writes})
	return err
}

func (e httpEndpoint) transact(ctx context.Context, txn jsonObject) (states []numberState, _ error) {
	body, _ := json.Marshal(txn)
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, e.url+"/v1/txn", bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	req.Header.Set("Content-Type", "application/json")
	resp, err := e.pool.Do(req)
	if err == nil {
		defer resp.Body.Close()
		body, err = io.ReadAll(resp.Body)
	}
	switch {
	case errors.Is(err, syscall.ECONNREFUSED):
		return nil, err
	case err != nil:
		return nil, errors.Join(client.ErrInDoubt, err)
	case resp.StatusCode == http.StatusGatewayTimeout:
		return nil, fmt.Errorf("%w: %s", client.ErrInDoubt, body)
	case resp.StatusCode == http.StatusPreconditionFailed:
		return nil, client.ErrCondition
	case resp.StatusCode == http.StatusBadRequest && bytes.Contains(body, []byte("{hash tag}")):
		return nil, fmt.Errorf("%w: %s", client.ErrCrossTag, body)
	case resp.StatusCode != http.StatusOK:
		return nil, fmt.Errorf("status %d: %s", resp.StatusCode, body)
	}
	var result struct {
		Reads []struct {
			Value    string
			Revision uint64 `json:",string"`
		}
	}
	err = json.Unmarshal(body, &result)
	for _, read := range result.Reads {
		states = append(states, numberState{numberIn(read.Value), read.Revision})
	}
	return states, err
}
