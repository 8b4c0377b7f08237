package web

import (
	"bytes"
	"context"
	"net/http"
	"strings"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/jsonform"
	"kvd/lsm/budget"
	"kvd/lsm/kv"
	"kvd/replication/client"
)

const (
	// The limits of one request. Its values may also take only 1/maxReadShare of the memory budget.
	maxReadKeys  = 10_000
	maxReadBytes = 64 << 20
	maxReadShare = 4

	// readKeyBytes is the memory of a key and its result, besides their text.
	readKeyBytes = 512

	// The size of a value is unknown until it has been read, so the keys are read in steps. The
	// first is small. Each further one has as many keys as fit in stepBytes, judging by the last.
	firstStepKeys = 4
	maxStepKeys   = 1024
	stepGrowth    = 32
	stepBytes     = 4 << 20
)

// readLines responds with the values of the keys in the request body, one line for each. It reads
// all of them first, so that a failure has a status of its own.
func (h handler) readLines(w http.ResponseWriter, r *http.Request) error {
	if !isJSON(r.Header.Get("Content-Type")) {
		return errNotLines
	}

	q, err := h.parameters(r)
	if err != nil {
		return err
	}

	o, err := quorumOf(q, "r")
	if err != nil {
		return err
	}
	if r.Header["If-Match"] != nil || r.Header["If-None-Match"] != nil {
		return badRequest("If-Match and If-None-Match apply to a single key: use GET /v1/kv/KEY")
	}

	body, err := h.readBody(w, r, kv.MaxValueBytes)
	if err != nil {
		return err
	}

	count := min(maxLines(body), maxReadKeys)
	if err := h.reserveParsed(r, body, count, readKeyBytes); err != nil {
		return err
	}

	keys, err := parseKeys(body, count)
	if err != nil {
		return err
	}

	ctx, cancel := context.WithTimeout(r.Context(), storeTimeout)
	defer cancel()

	all, err := h.store.getAll(ctx, keys, o, h.readLimit)
	if err != nil {
		return err
	}

	respondStream(w, http.StatusOK, linesType, nil, func(out *jsonform.JSONWriter) (err error) {
		for i := 0; i < len(keys) && err == nil; i++ {
			tag := tagOf(all[i].Context, all[i].Version)
			err = out.Read(keys[i], all[i], strings.Trim(tag, `"`))
		}
		return err
	})
	return nil
}

// parseKeys parses one key per line. It expects about count of them.
func parseKeys(body []byte, count int) ([][]byte, error) {
	keys := make([][]byte, 0, count)
	body = bytes.TrimPrefix(body, []byte("\ufeff")) // some editors add a byte order mark
	number := 0
	for line := range bytes.Lines(body) {
		number++
		line = bytes.TrimSpace(line)
		if len(line) == 0 {
			continue
		}
		if len(keys) == maxReadKeys {
			return nil, refuse(http.StatusRequestEntityTooLarge,
				"the request has more than %d keys; read fewer at once", maxReadKeys)
		}

		key, err := jsonform.ParseKey(line)
		if err != nil {
			return nil, badRequest(`line %d: %v; each line must be like {"key":"KEY"}`, number, err)
		}
		keys = append(keys, key)
	}
	return keys, nil
}

// readLimitOf returns how many bytes of values one request may read on a node with this budget.
func readLimitOf(m *budget.Memory) int {
	if m.Limit() == 0 {
		return maxReadBytes
	}
	return int(min(m.Limit()/maxReadShare, maxReadBytes))
}

// getAll reads nothing unless the caller may read all keys. It fails once their values exceed limit
// bytes.
func (s checkedStore) getAll(ctx context.Context, keys [][]byte, o client.ReadOptions,
	limit int) ([]client.Values, error) {
	for _, key := range keys {
		if err := s.allow(frontend.Read, key); err != nil {
			return nil, err
		}
	}

	all := make([]client.Values, 0, len(keys))
	total := 0
	for width := firstStepKeys; len(all) < len(keys); {
		step := keys[len(all):min(len(all)+width, len(keys))]
		values, size, err := s.readStep(ctx, step, o)
		if err != nil {
			return nil, err
		}

		total += size
		if total > limit {
			return nil, refuse(http.StatusRequestEntityTooLarge, "the values exceed the %d MiB "+
				"that are available for one request; read fewer keys at once", limit>>20)
		}

		all = append(all, values...)
		fitting := max(stepBytes/max(size/len(step), 1), 1)
		width = min(fitting, stepGrowth*width, maxStepKeys)
	}
	return all, nil
}

// readStep returns the values of keys, and their size. Only those stay in the lease of ctx, whereas
// the store also reserves copies of them and responses that it discards.
func (s checkedStore) readStep(ctx context.Context, keys [][]byte,
	o client.ReadOptions) (all []client.Values, size int, err error) {
	lease := budget.LeaseOf(ctx)
	step := lease.Fork()
	defer step.Release()

	all, err = s.unchecked.GetAll(budget.WithLease(ctx, step), keys, o)
	if err != nil {
		return nil, 0, err
	}

	contexts := 0
	for _, v := range all {
		size += valueBytes(v)
		contexts += len(v.Context)
	}
	lease.Add(size + contexts)
	return all, size, nil
}
