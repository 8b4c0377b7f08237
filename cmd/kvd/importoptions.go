package main

import (
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/spf13/pflag"
)

// The forms of a file of pairs.
const (
	formCSV   = "csv"
	formTSV   = "tsv"
	formJSON  = "json"
	formJSONL = "jsonl"
	formRedis = "redis"
)

// wanted says what a file of a form looks like.
var wanted = map[string]string{
	formCSV:  "expected a header with the columns key and value, then one pair per row",
	formTSV:  "expected a header with the columns key and value, then one pair per row",
	formJSON: `expected {"k":"v",...}, [["k","v"],...] or [{"key":"k","value":"v"},...]`,
	formJSONL: `expected one {"key":"k","value":"v"} per line; use jq -c . to put each object on ` +
		`one line, or --form json to import each field of an object as a key`,
	formRedis: "expected one SET KEY VALUE [EX SECONDS] per line, quoted as for redis-cli",
}

// fileOptions say how a file is read where it does not say so itself.
type fileOptions struct {
	form, encoding string
	table          tableOptions
}

func (o *fileOptions) addFlags(f *pflag.FlagSet) {
	f.StringVar(&o.form, "form", "",
		"input format: csv, tsv, json, jsonl or redis (default: detected from the input)")
	f.StringVar(&o.encoding, "encoding", "",
		"input encoding: utf-8, utf-16le, utf-16be or windows-1252 (default: UTF-8, or UTF-16 if "+
			"detected)")
	f.StringVar(&o.table.columns, "columns", "",
		"CSV columns that hold the key and the value: two names (id,city), or two numbers (1,2) "+
			"if there is no header")
	f.StringVar(&o.table.separator, "separator", "",
		"CSV field separator (default: detected from the input)")
	escapes := f.VarPF(&o.table.escapes, "escapes", "",
		`interpret backslash escapes such as \n in CSV fields; --escapes=false keeps backslashes `+
			"as they are")
	escapes.NoOptDefVal = "true"
}

// choice is a flag that is true, false or not given.
type choice string

func (c *choice) String() string { return string(*c) }
func (c *choice) Type() string   { return "bool" }

func (c *choice) Set(s string) error {
	is, err := strconv.ParseBool(s)
	*c = choice(strconv.FormatBool(is))
	return err
}

// check refuses what no file is read by, and everything when there is no file.
func (o *fileOptions) check(noFile bool) error {
	_, form := wanted[o.form]
	_, encoding := encodings[o.encoding]
	separator := strings.ReplaceAll(o.table.separator, `\t`, "\t")
	_, columnsErr := parseColumns(o.table.columns)
	switch table := o.table != (tableOptions{}); {
	case noFile && *o != (fileOptions{}):
		return usagef("--dir cannot be used with --form, --encoding, --columns, --separator or " +
			"--escapes")
	case !form && o.form != "":
		return usagef("form %q: must be csv, tsv, json, jsonl or redis", o.form)
	case !encoding && o.encoding != "":
		return usagef("encoding %q: must be utf-8, utf-16le, utf-16be or windows-1252", o.encoding)
	case separator != "" && (len(separator) != 1 || separator[0] >= utf8.RuneSelf ||
		strings.Contains("\\\"\r\n ", separator)):
		return usagef(`separator %q: must be a single character, such as ";" or \t`, separator)
	case columnsErr != nil:
		return columnsErr
	case table && form && o.form != formCSV && o.form != formTSV:
		return usagef("--columns, --separator and --escapes apply only to csv and tsv, not to %s",
			o.form)
	}
	return nil
}
