package systemtest

import (
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"kvd/cmd/kvd/internal/kvdtest"
	"kvd/cmd/kvprove/testform"
)

// TestReleasedScripts runs the script tests of each release against this version. It checks their
// exit codes, HTTP status codes, files and machine-readable output, but no text that is meant for
// people. testdata/released/COMMIT-scripts.tar.gz is the output of
//
//	git archive --format=tar.gz COMMIT:cmd/kvd/testdata/script
//
// The archive of a new release must also contain the files in testdata/script of this package. It may
// omit the scripts that the previous release had too.
// The test is not parallel, because the older scripts expect an idle machine.
func TestReleasedScripts(t *testing.T) {
	systemTest(t)
	testform.SkipRace(t, "the older scripts expect nodes that run at full speed")
	hasRun := map[string]bool{} // several releases have scripts that differ only in their wording
	for _, commit := range releases {
		if commit == "ce1f630b" { // it has the scripts of its predecessor
			continue
		}
		t.Run(commit, func(t *testing.T) {
			dir := released(t, commit+"-scripts")
			names, err := filepath.Glob(filepath.Join(dir, "*.txtar"))
			if err != nil {
				t.Fatal(err)
			}
			changed := 0
			for _, name := range names {
				text, err := os.ReadFile(name)
				if err != nil {
					t.Fatal(err)
				}
				script := withoutWording(string(text))
				for _, a := range scriptAmendments[commit+"/"+strings.TrimSuffix(filepath.Base(name), ".txtar")] {
					if !strings.Contains(script, a.old) {
						t.Errorf("%s does not contain %q", name, a.old)
					}
					script = strings.ReplaceAll(script, a.old, a.new)
				}
				for _, a := range upgradeSteps[strings.TrimSuffix(filepath.Base(name), ".txtar")] {
					script = strings.ReplaceAll(script, a.old, a.new)
				}
				checks := withoutComments(script)
				if hasRun[checks] || isUnchanged(filepath.Base(name), string(text)) {
					if err := os.Remove(name); err != nil {
						t.Fatal(err)
					}
					continue
				}
				hasRun[checks] = true
				changed++
				if err := os.WriteFile(name, []byte(script), 0o644); err != nil {
					t.Fatal(err)
				}
			}
			if changed > 0 {
				kvdtest.RunScripts(t, dir)
			}
		})
	}
}

// isUnchanged reports whether a released script has the same commands and files as the current one of
// that name, which TestScripts runs with all of its checks.
func isUnchanged(name, script string) bool {
	for _, dir := range []string{"testdata/script", "../../testdata/script"} {
		if current, err := os.ReadFile(filepath.Join(dir, name)); err == nil {
			return withoutComments(string(current)) == withoutComments(script)
		}
	}
	return false
}

// commentLine also matches empty lines, and those that skip a script outside the long form.
var commentLine = regexp.MustCompile(`(?m)^(#.*|\[(!slow|!long|short)\] skip.*|)\n`)

func withoutComments(script string) string {
	commands, files, _ := strings.Cut(script, "\n-- ")
	return commentLine.ReplaceAllString(commands+"\n", "") + files
}

// amendment replaces text in a released script.
type amendment struct{ old, new string }

// What a release refused may succeed now.
var (
	checkpointElsewhere = []amendment{{"[elsewhere] status 1", "[elsewhere] exec"}, {"! exists $ELSE", "exists $ELSE"}}
	publicProbes        = amendment{"status 2 kvd serve --admin 0.0.0.0:7401 --insecure-any-client", ""}
	standaloneNodeList  = amendment{"status 1 kvd node ls", "exec kvd node ls"}
	joinWithMemberList  = amendment{
		"status 2 kvd serve --join 127.0.0.1:1 --id n1 --cluster n1=127.0.0.1:2 --tls tls --data d2", ""}
)

// upgradeSteps apply to the scripts of these names in every release; see the changelog.
var upgradeSteps = map[string][]amendment{
	// A restored copy must take its backup location over.
	"backup_history": {{"exec kvd node recover --yes\nexec sleep 1\nexec kvd backup store",
		"exec kvd node recover --yes\nexec sleep 1\nexec kvd backup store --take-over"}},
	// Its schedule is refused by the location, not suspended; the current script of this name tests that.
	"backup_drill": {{"env KVD_TLS=tls\n", "skip\n"}},
	// An export has all siblings. One that may lack data does not get its final name, and ends with an error.
	"cluster": {{"status 1 kvd export --jsonl all.jsonl", "exec kvd export --jsonl all.jsonl"},
		{"status 1 kvd export --jsonl -", "exec kvd export --jsonl -"},
		{"--data snap --jsonl -\n\n\n! stdout .", "--data snap --jsonl -\n! stdout key"}},
	"siblings_alone":        {{"status 1 kvd export", "exec kvd export"}},
	"siblings_standalone":   {{"status 1 kvd export", "exec kvd export"}},
	"export_without_quorum": {{"key rest.jsonl", "key rest.jsonl.partial"}},
	// The import of a directory fails if it skips links or special files.
	"import_export": {{"exec kvd import --dir tree --prefix t/\n",
		"status 1 kvd import --dir tree --prefix t/\nrm tree/link tree/pipe\n"}},
}

// Text for people where withoutWording does not look for it.
var (
	salvageNote = amendment{"may be back", "may reappear"}
	recoverHint = amendment{"lost for good: kvd", "permanently lost, use kvd"}
	remoteTable = amendment{`1 table"`, `1 remote SSTable"`}
)

// These scripts restart a node on its address. In between, any socket could take an ephemeral port.
var (
	trustedPort = amendment{"\nnode\ngrep '^127", "\naddress RESERVED\nnode --listen $RESERVED\ngrep '^127"}
	grownPort   = amendment{"\nnode\n", "\naddress RESERVED\nnode --listen $RESERVED\n"}
)

// scriptAmendments has the only other changes to the released scripts. None of them may make up
// for a request that a release accepted and this version refuses, unless its result was wrong.
var scriptAmendments = map[string][]amendment{
	"b97497d/checkpoint": checkpointElsewhere,
	// kvdtest.RunScripts sets this variable.
	"b97497d/config":  {{"env KVD_KNOWN_NODES=\n", "env KVD_KNOWN_NODES= KVD_TIMEOUT=\n"}},
	"b97497d/salvage": {salvageNote},
	"b97497d/trust":   {trustedPort},
	"b97497d/usage":   {publicProbes},

	"ac710e0/alone_grows": {standaloneNodeList, grownPort},
	"ac710e0/alone_stays": {standaloneNodeList},
	"ac710e0/checkpoint":  checkpointElsewhere,
	"ac710e0/founding":    {joinWithMemberList},
	// The script did not wait for the failure detector.
	"ac710e0/recover": {{"rm n1\n", "rm n1\n" + `env DOWN='^n1 .* down.*\n^n2 .* down.*\n.*\n^n4 .* down'
await $DOWN kvd ring --addr $n3
await $DOWN kvd ring --addr $n5
await $DOWN kvd ring --addr $n6
await $DOWN kvd ring --addr $n7
`}, recoverHint},
	// The script did not wait for the new members to catch up.
	"ac710e0/replace":      {{"exec kvd health\n", "await '^all is well with 3 nodes$' kvd health\n"}},
	"ac710e0/salvage":      {salvageNote},
	"ac710e0/tier":         {remoteTable, {"nowhere://x", "nowhere://x --admin off"}}, // scripts run in parallel
	"ac710e0/tier_cluster": {remoteTable, {"2 tables", "2 remote SSTables"}},
	"ac710e0/trust":        {trustedPort},
	"ac710e0/usage":        {publicProbes},

	"9e9e5509/alone_grows": {grownPort},
	"9e9e5509/trust":       {trustedPort},

	// Clients saw the default TTL, and eviction began with the keys that expire first.
	"06f193e9/cache": {{`'^86\d\d\d$'`, `'^-1$'`}, {"allkeys-ttl", "allkeys-lru"}, {"volatile-ttl", "volatile-lru"}},

	// A corrected result: the restore took any copy for the successor of its source, and could return its data.
	"265d8651/backup_rebuilt": {{"exec kvd restore store --data drill", "status 2 kvd restore store --data drill"}},
}

var (
	scriptCommand = regexp.MustCompile(`^(?:\[\S+\] )*(?:! )?(\S+)(?: (.*))?`)
	// isKVD matches the arguments of a script command that runs kvd.
	isKVD = regexp.MustCompile(`(^|[ '])kvd( |$)`)
	// printsForPrograms matches the kvd commands whose standard output is an interface.
	printsForPrograms = regexp.MustCompile(`(-o|--output)[ =](json|raw)|kvd (get|incr) |kvd export .*- ?$`)
	// proseField matches a JSON field with text for people, up to the end of that text in a pattern.
	proseField = regexp.MustCompile(`"(error|what|remedy|note)":"[^"']*`)
	// endsWithRepetition matches a pattern whose last brace does not close a JSON object.
	endsWithRepetition = regexp.MustCompile(`\{\d+\}\$'`)
)

// withoutWording blanks the lines of a script that check text for people, and lets JSON objects
// have further fields.
func withoutWording(script string) string {
	lines := strings.Split(script, "\n")
	isProse := false // the output of the last command
	for i, line := range lines {
		if strings.HasPrefix(line, "-- ") {
			break // the files of the archive
		}
		m := scriptCommand.FindStringSubmatch(line)
		if m == nil {
			continue
		}
		switch command, args := m[1], m[2]; {
		case slices.Contains([]string{"exec", "status", "await"}, command):
			isProse = isKVD.MatchString(args) && !printsForPrograms.MatchString(args)
		case command == "curl":
			isProse = args[0] >= '4' // the status code of an error
		case command == "stderr", command == "stdout" && isProse,
			command == "cmp" && isProse && strings.HasPrefix(args, "stdout "),
			command == "grep" && (strings.HasSuffix(args, ".log") || isProse && strings.HasSuffix(args, " body")):
			lines[i] = ""
		case (command == "stdout" || command == "grep") && line[0] != '!':
			line = proseField.ReplaceAllString(line, `"$1":".*`)
			if !endsWithRepetition.MatchString(line) {
				line = strings.Replace(line, `}$'`, `(,.*)?}$'`, 1)
			}
			lines[i] = line
		}
	}
	return strings.Join(lines, "\n")
}
