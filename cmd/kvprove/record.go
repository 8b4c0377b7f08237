package main

import (
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
)

// resultsDir receives the files of -record. Git ignores it.
const resultsDir = "cmd/kvprove/results"

// recordedRun describes one run of the suites.
type recordedRun struct {
	Date     string   `json:"date"`
	Commit   string   `json:"commit"` // ends with + if the tree had uncommitted changes
	Seconds  int64    `json:"seconds"`
	Suites   []string `json:"parts"`
	Failed   []string `json:"failed,omitempty"`
	Counters counters `json:"figures"`
}

// record appends a run to ledger.jsonl in resultsDir.
func record(run recordedRun) error {
	line, err := json.Marshal(run)
	if err != nil {
		return err
	}
	return saveResult("ledger.jsonl", os.O_APPEND, append(line, '\n'))
}

// saveResult writes a file in resultsDir. mode is os.O_APPEND or os.O_TRUNC.
func saveResult(name string, mode int, data []byte) error {
	if err := os.MkdirAll(resultsDir, 0o755); err != nil {
		return err
	}
	f, err := os.OpenFile(filepath.Join(resultsDir, name), os.O_WRONLY|os.O_CREATE|mode, 0o644)
	if err != nil {
		return err
	}
	_, err = f.Write(data)
	return errors.Join(err, f.Close())
}
