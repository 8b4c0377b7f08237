package cli

import (
	"encoding/json"
	"fmt"
	"strings"
	"text/tabwriter"

	"github.com/spf13/cobra"
)

// The values of --output.
const (
	OutputTable = "table"
	OutputJSON  = "json"
	OutputRaw   = "raw"
)

// AddOutputFlag defines -o for root and all its subcommands.
func (env *Env) AddOutputFlag(root *cobra.Command) {
	flags := root.PersistentFlags()
	flags.StringVarP(&env.Output, "output", "o", OutputTable,
		"output format: table, json (one object per line) or raw")
	MarkSettings(flags, "output")
}

func (env *Env) checkOutput() error {
	switch env.Output {
	case OutputTable, OutputJSON, OutputRaw:
		return nil
	}
	return Usagef("output %q: must be table, json or raw", env.Output)
}

// PrintJSON writes v as one line.
func (env *Env) PrintJSON(v any) error {
	e := json.NewEncoder(env.Stdout)
	e.SetEscapeHTML(false)
	return e.Encode(v)
}

// Table prints rows in the format of --output: aligned under a heading, as one JSON object per row,
// or as tab-separated fields.
type Table struct {
	env *Env
	w   *tabwriter.Writer
	err error
}

// NewTable returns a table that prints to stdout. Only the table format shows the heading.
func (env *Env) NewTable(heading ...string) *Table {
	t := &Table{env: env, w: tabwriter.NewWriter(env.Stdout, 0, 8, 2, ' ', 0)}
	if env.Output == OutputTable {
		t.Add(nil, heading...)
	}
	return t
}

// Add adds a row. JSON output prints object, and the other formats print fields.
func (t *Table) Add(object any, fields ...string) {
	var err error
	switch t.env.Output {
	case OutputTable:
		_, err = fmt.Fprintln(t.w, strings.Join(fields, "\t"))
	case OutputRaw:
		_, err = fmt.Fprintln(t.env.Stdout, strings.Join(fields, "\t"))
	case OutputJSON:
		err = t.env.PrintJSON(object)
	}
	if t.err == nil {
		t.err = err
	}
}

// Flush prints the buffered rows, and returns any error of this or an earlier write.
func (t *Table) Flush() error {
	if err := t.w.Flush(); err != nil {
		return err
	}
	return t.err
}

// ReadyLine is the line that "kvd serve -o json" prints when the node is ready.
type ReadyLine struct {
	Ready         bool    `json:"ready"`
	Listen        string  `json:"listen"`
	Admin         string  `json:"admin"`
	HTTP          string  `json:"http"`
	Redis         string  `json:"redis"`
	Memcached     string  `json:"memcached"`
	Data          string  `json:"data"`
	OpenedSeconds float64 `json:"opened_seconds"`
}
