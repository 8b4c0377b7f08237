package main

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"kvd/cmd/kvprove/testaddr"
	"kvd/lsm"
	"kvd/netquic"
	"kvd/replication/client"
	"kvd/replication/connect"
	"kvd/replication/server"
)

func TestWorkloadsLeaveTheKeysOfAnApplication(t *testing.T) {
	tls, member := t.TempDir(), testaddr.Free()
	if _, err := netquic.CreateAuthority(tls); err != nil {
		t.Fatal(err)
	}
	serve(t, server.Config{ID: "n1", TLSDir: tls, Cluster: "n1=" + member, Buckets: "atomic=linearizable"})
	standalone := serve(t, server.Config{Listen: testaddr.Free()}).Addr()

	for url, workloads := range map[string]string{
		"kvd://" + member + "?timeout=1m&tls=" + tls:                                      "cas counter transfer",
		"kvd://" + standalone + "?timeout=1m&known-nodes=" + os.Getenv("KVD_KNOWN_NODES"): "transfer",
	} {
		c, err := connect.Dial(t.Context(), url)
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		accounts := []string{"0000000000000000", "0000000000000010", "kvbench0", "z"}
		for _, key := range accounts {
			if _, err := c.Put(t.Context(), []byte(key), []byte("account"), client.WriteOptions{}); err != nil {
				t.Fatal(err)
			}
		}

		r := results(t, "fullscan overwrite %s --keys 5 --ops 2 --workers 1 --verify --target %s", workloads, url)
		if got := r[0].Operations[0].Entries; got != 2*5 || r[0].KeyPrefix != keyPrefix {
			t.Errorf("%s: 2 scans of 5 keys after %q read %d pairs", url, r[0].KeyPrefix, got)
		}

		intact := 0
		err = c.Scan(t.Context(), nil, nil, 0, client.ReadOptions{}, func(key []byte, values [][]byte) error {
			if len(values) == 1 && string(values[0]) == "account" {
				intact++
			} else if !bytes.HasPrefix(bytes.TrimPrefix(key, []byte("atomic/")), []byte("kvbench/")) {
				t.Errorf("%s: kvbench has written %q", url, key)
			}
			return nil
		})
		if err != nil || intact != len(accounts) {
			t.Errorf("%s: %d accounts are intact: %v", url, intact, err)
		}
	}
}

func TestEmbeddedTargetRefusesTheDatabaseOfAnApplication(t *testing.T) {
	application, adopted := t.TempDir(), t.TempDir()
	results(t, "fillseq --keys 1 --target embedded:%s", adopted)
	for dir, id := range map[string]lsm.ApplicationID{application: 0, adopted: 1} {
		db, err := lsm.Open(dir, lsm.Options{})
		if err != nil {
			t.Fatal(err)
		}
		if err := errors.Join(db.Hooks().SetApplicationID(id), db.Close()); err != nil {
			t.Fatal(err)
		}
		code, _, stderr := kvbench(t, "readrandom", "--keys", "1", "--ops", "1", "--target", "embedded:"+dir)
		if code != exitUsage || !strings.Contains(stderr, "an empty or new directory") {
			t.Errorf("application ID %d: exit %d, %q", id, code, stderr)
		}
	}
}

func TestReportOverwritesOnlyAnEarlierReport(t *testing.T) {
	for _, flag := range []string{"--json", "--html"} {
		file := filepath.Join(t.TempDir(), "report")
		args := []string{"fillseq", "--keys", "1", "--target", "embedded:" + t.TempDir(), flag, file}
		for range 2 {
			if code, _, stderr := kvbench(t, args...); code != exitDone {
				t.Errorf("%s: exit %d, %q", flag, code, stderr)
			}
		}

		if err := os.WriteFile(file, []byte("{}"), 0o600); err != nil {
			t.Fatal(err)
		}
		code, _, _ := kvbench(t, args...)
		if b, _ := os.ReadFile(file); code != exitUsage || string(b) != "{}" {
			t.Errorf("%s: exit %d, and the file has %d bytes", flag, code, len(b))
		}
	}
}
