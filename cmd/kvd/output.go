package main

import (
	"encoding/json"
	"fmt"
	"os"
	"strings"
	"text/tabwriter"

	"github.com/spf13/cobra"
	"golang.org/x/term"
)

// The forms of output: for people, for programs, and bytes as they are.
const (
	outputTable = "table"
	outputJSON  = "json"
	outputRaw   = "raw"
)

func (p *program) addOutputFlag(root *cobra.Command) {
	flags := root.PersistentFlags()
	flags.StringVarP(&p.output, "output", "o", outputTable,
		"output format: table, json (one object per line) or raw")
	setting(flags, "output")
}

func (p *program) checkOutput() error {
	switch p.output {
	case outputTable, outputJSON, outputRaw:
		return nil
	}
	return usagef("output %q: must be table, json or raw", p.output)
}

// printJSON writes v as one line.
func (p *program) printJSON(v any) error {
	e := json.NewEncoder(p.stdout)
	e.SetEscapeHTML(false)
	return e.Encode(v)
}

// table collects rows and prints them in the form asked for: aligned under a heading, as a JSON
// object per row, or as tab-separated fields.
type table struct {
	p    *program
	w    *tabwriter.Writer
	fail error
}

func (p *program) newTable(heading ...string) *table {
	t := &table{p: p, w: tabwriter.NewWriter(p.stdout, 0, 8, 2, ' ', 0)}
	if p.output == outputTable {
		t.add(nil, heading...)
	}
	return t
}

func (t *table) add(object any, fields ...string) {
	var err error
	switch t.p.output {
	case outputTable:
		_, err = fmt.Fprintln(t.w, strings.Join(fields, "\t"))
	case outputRaw:
		_, err = fmt.Fprintln(t.p.stdout, strings.Join(fields, "\t"))
	case outputJSON:
		err = t.p.printJSON(object)
	}
	if t.fail == nil {
		t.fail = err
	}
}

func (t *table) flush() error {
	if err := t.w.Flush(); err != nil {
		return err
	}
	return t.fail
}

// isTerminal reports whether a stream is a terminal, where people watch.
func isTerminal(stream any) bool {
	f, ok := stream.(*os.File)
	return ok && term.IsTerminal(int(f.Fd()))
}

// readyLine is what a node says on stdout with -o json once it serves.
type readyLine struct {
	Ready         bool    `json:"ready"`
	Listen        string  `json:"listen"`
	Admin         string  `json:"admin"`
	HTTP          string  `json:"http"`
	Redis         string  `json:"redis"`
	Memcached     string  `json:"memcached"`
	Data          string  `json:"data"`
	OpenedSeconds float64 `json:"opened_seconds"`
}
