package nodebackup

import (
	"fmt"
	"net/url"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/pflag"

	"kvd/cmd/kvd/internal/cli"
	"kvd/lsm/tier/s3"
	"kvd/lsm/tier/tierurl"
	"kvd/replication/wire"
)

// AllowList restricts the destinations of backups and checkpoints that clients and other members
// can name. The zero value allows every destination.
type AllowList struct {
	flag string // empty if there is no restriction

	// Set by Check.
	roots []string // the allowed locations, including that of --backup
	data  string   // absolute path of the data directory
}

// allowNone is the value of --backup-allow that allows only the node's own --backup location.
const allowNone = "none"

// maxDestination bounds the work of checking a path, which is quadratic in its length. It is
// PATH_MAX on Linux.
const maxDestination = 4096

// AddFlag defines --backup-allow.
func (a *AllowList) AddFlag(f *pflag.FlagSet) {
	f.StringVar(&a.flag, "backup-allow", "", "comma-separated object store URLs and directories. "+
		"Backups and checkpoints can be written only in or below these locations and --backup. "+
		`"none" allows only --backup (default: any location)`)
	cli.MarkSettings(f, "backup-allow")
}

// Check validates the flag and completes the list. own is the node's schedule, after its Check.
func (a *AllowList) Check(own Schedule, dataDir string) (err error) {
	a.roots = nil
	if a.flag == "" {
		return nil
	}

	a.data, err = filepath.Abs(dataDir)
	if err != nil {
		return err
	}

	if a.flag != allowNone {
		for i, entry := range strings.Split(a.flag, ",") {
			root, err := parseAllowed(strings.TrimSpace(entry))
			if err != nil { // the entry is not quoted, because it may contain a secret
				return cli.Usagef("backup-allow, entry %d: %v", i+1, err)
			}
			a.roots = append(a.roots, root)
		}
	}

	if own.url != "" && !slices.Contains(a.roots, own.url) {
		a.roots = append(a.roots, own.url)
	}
	return nil
}

func parseAllowed(entry string) (string, error) {
	if entry == "" || entry == allowNone || entry == Off || strings.Contains(entry, "*") {
		return "", fmt.Errorf("must be a directory or an object store URL, without wildcards; "+
			"to allow only the --backup location, set backup-allow to %q", allowNone)
	}
	entry, err := cli.ExpandHome(entry)
	if err != nil {
		return "", err
	}
	return StoreURL(entry)
}

// Allow returns nil if the node may write to a URL or an absolute path. Otherwise its error matches
// wire.ErrBadRequest, which tells clients that nothing was done.
func (a *AllowList) Allow(destination string) error {
	if a.flag == "" {
		return nil
	}
	if len(destination) > maxDestination {
		return refusal(fmt.Sprintf("the destination is longer than %d bytes; nothing was done",
			maxDestination))
	}
	if err := tierurl.Check(destination); err != nil { // before quoting it: it may contain a secret
		return refusal(err.Error() + "; nothing was done")
	}

	// A copy in the data directory could take the name of a file that the database needs later.
	// Such a destination is allowed only under a root that is itself in the data directory.
	isInData := a.isInData(destination)
	reason := "is not allowed"
	for _, root := range a.roots {
		if !tierurl.Contains(root, destination) {
			continue
		}
		if !isInData || a.isInData(root) {
			return nil
		}
		reason = "is inside the data directory"
	}

	allowed := "no destination"
	if len(a.roots) > 0 {
		allowed = "only these locations, and those below them with the same options: " +
			strings.Join(a.roots, ", ")
	}
	return refusal(fmt.Sprintf("the destination %q %s, and nothing was done; --backup-allow on "+
		"the node permits %s", destination, reason, allowed))
}

// isInData reports whether a valid location is in the data directory, by whatever path. It resolves
// symbolic links first, because tierurl.Contains is false for a link that leads in from outside.
func (a *AllowList) isInData(location string) bool {
	if u, err := url.Parse(location); err == nil && u.Scheme == "file" {
		location = u.Path
	}
	if !filepath.IsAbs(location) {
		return false
	}
	location = filepath.Clean(location)
	for dir := location; dir != "/"; dir = filepath.Dir(dir) {
		if target, err := filepath.EvalSymlinks(dir); err == nil {
			return tierurl.Contains(a.data, target+location[len(dir):])
		}
	}
	return tierurl.Contains(a.data, location)
}

// refusal is the error for a destination that is not allowed.
type refusal string

func (r refusal) Error() string { return string(r) }

func (r refusal) Unwrap() error { return wire.ErrBadRequest }

// ExposesCredentials reports whether the process has object store credentials although the list
// allows every destination. It reads files, but sends no request.
func (a *AllowList) ExposesCredentials() bool { return a.flag == "" && s3.HasKeys() }
