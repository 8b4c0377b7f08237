package main

import (
	"bufio"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"time"
)

// measureImport times "kvd import" into three nodes, with its default verification.
func measureImport(ctx context.Context, t *turn) error {
	return t.withCluster(ctx, layout{nodes: 3}, func(c *cluster) error {
		file := filepath.Join(c.dir, "pairs.jsonl")
		if err := writePairs(file, t.pairs); err != nil {
			return err
		}

		began := time.Now()
		cpu := c.cpu()
		importer, err := c.kvd(nil, "import", file)
		if err != nil {
			return err
		}

		seconds := time.Since(began).Seconds()
		cpu = c.cpu() - cpu + importer.UserTime() + importer.SystemTime()
		pairs := float64(t.pairs)
		t.record(fmt.Sprintf("import of %d pairs", t.pairs),
			figure{"thousand pairs/s", pairs / seconds / 1000},
			figure{"µs of CPU per pair", float64(cpu.Microseconds()) / pairs})
		return nil
	})
}

// writePairs writes n pairs with 16-byte keys and random 100-byte values as JSON lines.
func writePairs(name string, n int) error {
	f, err := os.Create(name)
	if err != nil {
		return err
	}
	w := bufio.NewWriter(f)
	random := rand.NewChaCha8([32]byte{})
	raw := make([]byte, 75)
	for i := range n {
		_, _ = random.Read(raw) // never fails
		fmt.Fprintf(w, `{"key":"key%013d","value":"%s"}`+"\n", i,
			base64.StdEncoding.EncodeToString(raw))
	}
	return errors.Join(w.Flush(), f.Close())
}
