package main

import (
	"cmp"
	"fmt"
	"maps"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"kvd/cmd/kvd/internal/cli"
)

// generatedMarker separates the introduction of a reference page, which is edited directly, from
// the generated rest.
const generatedMarker = "<!-- The rest of this page is generated. To update it, run: " +
	"KVD_UPDATE_DOCS=1 go test ./cmd/kvd -run TestReference -->\n"

func TestReferenceCommands(t *testing.T) {
	checkGeneratedPage(t, "../../docs/reference/commands.md", commandReference(t, newRootCommand()))
}

func TestReferenceSettings(t *testing.T) {
	checkGeneratedPage(t, "../../docs/reference/settings.md", settingReference(t, newRootCommand()))
}

// checkGeneratedPage compares the part of a page after generatedMarker with want, or replaces that
// part if KVD_UPDATE_DOCS is 1.
func checkGeneratedPage(t *testing.T, path, want string) {
	t.Helper()
	text, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	introduction, got, found := strings.Cut(string(text), generatedMarker)
	if !found {
		t.Fatalf("%s lacks the line %q", path, generatedMarker)
	}
	if got == want {
		return
	}
	if os.Getenv("KVD_UPDATE_DOCS") == "1" {
		if err := os.WriteFile(path, []byte(introduction+generatedMarker+want), 0o644); err != nil {
			t.Fatal(err)
		}
		return
	}
	gotLines, wantLines := strings.Split(got, "\n"), strings.Split(want, "\n")
	i := 0
	for i < min(len(gotLines), len(wantLines))-1 && gotLines[i] == wantLines[i] {
		i++
	}
	t.Errorf("%s is out of date; run: KVD_UPDATE_DOCS=1 go test ./cmd/kvd -run TestReference\n"+
		"page: %s\ncode: %s", path, gotLines[i], wantLines[i])
}

// commandPage writes the generated part of docs/reference/commands.md. The help of a command must be complete by
// itself, but the page states each flag and paragraph once.
type commandPage struct {
	strings.Builder
	t       *testing.T
	shared  map[string]flagRow // by name; see sharedFlags
	written map[string]bool    // paragraphs
}

// repeatedHelp has the sentence that replaces a repeated paragraph, by the first words of that paragraph. It is empty
// if the paragraph continues the preceding one.
var repeatedHelp = map[string]string{
	"For each argument NAME=HOST": "It writes the same files as [`kvd setup init`](#kvd-setup-init).",
	"URL names":                   "URL is a [backup location](object-stores.md#urls).",
	"s3://":                       "",
	"S3 credentials":              "",
	"A right covers":              "[`kvd user add`](#kvd-user-add) explains prefixes and rights.",
	"Conditional writes":          "",
}

func commandReference(t *testing.T, root *cobra.Command) string {
	groups := map[string][]*cobra.Command{}
	var all []*cobra.Command
	for _, top := range root.Commands() {
		if top.GroupID == "" || !top.IsAvailableCommand() {
			continue
		}
		tree := commandTree(top)
		if top.Name() == "completion" { // cobra supplies the help for each shell
			tree = []*cobra.Command{top}
		}
		groups[top.GroupID] = append(groups[top.GroupID], tree...)
		all = append(all, tree...)
	}
	p := &commandPage{t: t, shared: sharedFlags(all), written: map[string]bool{}}

	p.WriteString("\n| group | commands |\n|---|---|\n")
	for _, g := range root.Groups() {
		tops := slices.DeleteFunc(slices.Clone(groups[g.ID]), func(c *cobra.Command) bool { return c.Parent() != root })
		fmt.Fprintf(p, "| %s | %s |\n", g.Title, commandLinks(tops))
	}

	_, global := cli.SplitUngroupedFlags(root)
	p.WriteString("\n## Global flags\n\nEvery command accepts these flags, as well as `-h` and `--help`.\n")
	writeFlagTable(&p.Builder, flagRows(global))
	p.writeConnectionFlags(all, cli.FlagsInGroup(findCommand(t, root, "get"), cli.ClientFlagGroup))
	p.WriteString("\n## Shared flags\n\nEach command below names those of these flags that it accepts.\n")
	writeFlagTable(&p.Builder, slices.SortedFunc(maps.Values(p.shared), func(a, b flagRow) int {
		return cmp.Compare(a.name, b.name)
	}))

	for _, g := range root.Groups() {
		fmt.Fprintf(p, "\n## %s commands\n", g.Title)
		for _, cmd := range groups[g.ID] {
			p.writeCommand(cmd)
		}
	}
	return p.String()
}

func commandLinks(commands []*cobra.Command) string {
	var links []string
	for _, cmd := range commands {
		path := cmd.CommandPath()
		links = append(links, fmt.Sprintf("[`%s`](#%s)", strings.TrimPrefix(path, "kvd "),
			strings.ReplaceAll(path, " ", "-")))
	}
	return strings.Join(links, ", ")
}

// sharedFlags returns the flags that several commands describe alike. If a name has several meanings, only the most
// frequent one is shared.
func sharedFlags(commands []*cobra.Command) map[string]flagRow {
	shared, uses := map[string]flagRow{}, map[flagRow]int{}
	for _, cmd := range commands {
		own, _ := cli.SplitUngroupedFlags(cmd)
		for _, row := range flagRows(own) {
			uses[row]++
			if uses[row] > max(1, uses[shared[row.name]]) {
				shared[row.name] = row
			}
		}
	}
	return shared
}

// writeConnectionFlags describes the connection flags, the commands that lack them, and the commands that describe one
// of them differently.
func (p *commandPage) writeConnectionFlags(commands []*cobra.Command, usual []*pflag.Flag) {
	var without []*cobra.Command
	variants := map[flagRow][]*cobra.Command{}
	for _, cmd := range commands {
		flags := cli.FlagsInGroup(cmd, cli.ClientFlagGroup)
		if len(flags) == 0 && !connects(cmd) && connects(cmd.Parent()) {
			without = append(without, cmd)
		}
		for i, f := range flags {
			if f.Usage != usual[i].Usage {
				variants[newFlagRow(f)] = append(variants[newFlagRow(f)], cmd)
			}
		}
	}

	fmt.Fprintf(p, "\n## Connection flags\n\nThese flags select the node; see [Connecting](../cli.md#connecting) "+
		"for examples. All commands accept them, except %s.\n", commandLinks(without))
	writeFlagTable(&p.Builder, flagRows(usual))

	p.WriteString("\nSome commands give a flag another meaning:\n\n| commands | flag | description |\n|---|---|---|\n")
	for _, row := range slices.SortedFunc(maps.Keys(variants), func(a, b flagRow) int {
		return cmp.Compare(a.description, b.description)
	}) {
		fmt.Fprintf(p, "| %s | `--%s` | %s |\n", commandLinks(variants[row]), row.name, row.description)
	}
}

// connects reports whether cmd or one of its subcommands has the connection flags.
func connects(cmd *cobra.Command) bool {
	return len(cli.FlagsInGroup(cmd, cli.ClientFlagGroup)) > 0 || slices.ContainsFunc(cmd.Commands(), connects)
}

func (p *commandPage) writeCommand(cmd *cobra.Command) {
	fmt.Fprintf(p, "\n### %s\n", cmd.CommandPath())
	if usage := strings.TrimSuffix(cmd.UseLine(), " [flags]"); usage != cmd.CommandPath() {
		fmt.Fprintf(p, "\n`%s`\n", usage)
	}
	for paragraph := range strings.SplitSeq(strings.TrimSpace(cmp.Or(cmd.Long, cmd.Short+".")), "\n\n") {
		writeParagraph(&p.Builder, p.once(strings.Trim(paragraph, "\n")))
	}
	if cmd.HasExample() {
		fmt.Fprintf(p, "\n```text\n%s\n```\n", unindent(cmd.Example))
	}

	flags, _ := cli.SplitUngroupedFlags(cmd)
	var own []flagRow
	var shared []string
	for _, row := range flagRows(flags) {
		if p.shared[row.name] == row {
			shared = append(shared, "`--"+row.name+"`")
		} else {
			own = append(own, row)
		}
	}
	writeFlagTable(&p.Builder, own)
	if len(shared) > 0 {
		fmt.Fprintf(p, "\n[Shared flags](#shared-flags): %s\n", strings.Join(shared, ", "))
	}
	if len(cli.FlagsInGroup(cmd, cli.ServerFlagGroups[0])) > 0 {
		p.WriteString("\nThe flags of this command are the [server settings](settings.md#server-settings).\n")
	}
}

// once returns a paragraph of help, or its replacement from repeatedHelp if the page already has it.
func (p *commandPage) once(paragraph string) string {
	if !p.written[paragraph] {
		p.written[paragraph] = true
		return paragraph
	}
	for start, replacement := range repeatedHelp {
		if strings.HasPrefix(strings.TrimSpace(paragraph), start) {
			return replacement
		}
	}
	p.t.Errorf("repeatedHelp has no replacement for the paragraph %q", paragraph)
	return paragraph
}

var (
	listItem     = regexp.MustCompile(`^ *- `)
	preformatted = regexp.MustCompile(`(?m)^\s|\S {2,}\S`)
	indentation  = regexp.MustCompile(`(?m)^(  |\t)`)
	// literalText matches quoted commands, flags, and words that Markdown would interpret.
	literalText = regexp.MustCompile("`[^`]*`" + `|"kvd [^"]*"|\B--[a-z][a-z*-]*(?:=false)?|\B-o json\b|[<>*\\]`)
)

func unindent(s string) string { return indentation.ReplaceAllString(strings.TrimRight(s, "\n"), "") }

// writeParagraph converts one paragraph of help. Indented or aligned text keeps its layout.
func writeParagraph(b *strings.Builder, text string) {
	switch {
	case text == "":
	case listItem.MatchString(text):
		fmt.Fprintf(b, "\n%s\n", markdownText(unindent(text)))
	case preformatted.MatchString(text):
		fmt.Fprintf(b, "\n```text\n%s\n```\n", unindent(text))
	default:
		fmt.Fprintf(b, "\n%s\n", markdownText(text))
	}
}

// markdownText formats flags and quoted commands as code, and escapes other markup.
func markdownText(s string) string {
	return literalText.ReplaceAllStringFunc(s, func(match string) string {
		switch {
		case match[0] == '`':
			return match
		case len(match) == 1:
			return `\` + match
		}
		return "`" + strings.Trim(match, `"`) + "`"
	})
}

func tableCell(s string) string { return strings.ReplaceAll(markdownText(s), "|", `\|`) }

// flagRow describes a flag. All fields but name are Markdown.
type flagRow struct{ name, synopsis, value, description string }

func newFlagRow(f *pflag.Flag) flagRow {
	value, description := defaultAndUsage(f)
	return flagRow{f.Name, flagCell(f), value, description}
}

func flagRows(flags []*pflag.Flag) (rows []flagRow) {
	for _, f := range flags {
		rows = append(rows, newFlagRow(f))
	}
	return rows
}

func writeFlagTable(b *strings.Builder, rows []flagRow) {
	if len(rows) > 0 {
		b.WriteString("\n| flag | description |\n|---|---|\n")
	}
	for _, row := range rows {
		if row.value != "" {
			row.description += " (default: " + row.value + ")"
		}
		fmt.Fprintf(b, "| %s | %s |\n", row.synopsis, row.description)
	}
}

func flagCell(f *pflag.Flag) string {
	argument, _ := pflag.UnquoteUsage(f)
	cell := "`" + strings.TrimSpace("--"+f.Name+" "+argument) + "`"
	if f.Shorthand != "" {
		cell = "`-" + f.Shorthand + "`, " + cell
	}
	return cell
}

// defaultInUsage matches a default that the description of a flag states because it is computed.
var defaultInUsage = regexp.MustCompile(`^(.*) \(default:? (.*)\)$`)

// defaultAndUsage returns the table cells for the default and the description of a flag.
func defaultAndUsage(f *pflag.Flag) (value, usage string) {
	_, usage = pflag.UnquoteUsage(f)
	if m := defaultInUsage.FindStringSubmatch(usage); m != nil {
		return tableCell(m[2]), tableCell(m[1])
	}
	isZero := slices.Contains([]string{"0", "0s", "false"}, f.DefValue)
	if f.DefValue != "" && f.DefValue != "[]" && (!isZero || isSetting(f) && f.DefValue != "false") {
		value = "`" + strings.Replace(f.DefValue, "h0m0s", "h", 1) + "`"
	}
	return value, tableCell(usage)
}

func isSetting(f *pflag.Flag) bool { return f.Annotations[cli.SettingAnnotation] != nil }

// settingReference returns the generated part of docs/reference/settings.md.
func settingReference(t *testing.T, root *cobra.Command) string {
	var b strings.Builder
	listed := map[string]bool{}
	settings := func(flags []*pflag.Flag) (rows []flagRow) {
		for _, f := range flags {
			if isSetting(f) {
				listed[f.Name] = true
				rows = append(rows, newFlagRow(f))
			}
		}
		return rows
	}

	b.WriteString("\n## Server settings\n\nThese settings apply to `kvd serve`, and to `kvd` without a command.\n")
	for _, g := range cli.ServerFlagGroups {
		fmt.Fprintf(&b, "\n### %s\n", g.Title)
		writeFlagTable(&b, settings(cli.FlagsInGroup(findCommand(t, root, "serve"), g)))
	}

	put := findCommand(t, root, "put")
	own, global := cli.SplitUngroupedFlags(put)
	var names []string
	for _, row := range settings(slices.Concat(cli.FlagsInGroup(put, cli.ClientFlagGroup), own, global)) {
		names = append(names, "`--"+row.name+"`")
	}
	fmt.Fprintf(&b, "\n## Client settings\n\nThese [flags of the other commands](commands.md#global-flags) "+
		"are settings too: %s.\n", strings.Join(names, ", "))

	for _, name := range cli.SettingNames(root) {
		if !listed[name] {
			t.Errorf("the setting %s is in no section of docs/reference/settings.md", name)
		}
	}
	return b.String()
}
