package backup

import (
	"net/url"
	"path"
	"regexp"
	"strings"
	"time"

	"kvd/lsm/tier"
)

const (
	// The prefixes of object names; see "Storage format" in the package comment.
	filesPrefix   = "files/"
	partsPrefix   = "backups/"
	prunedPrefix  = "pruned/"
	corruptPrefix = "damaged/"
	claimsPrefix  = "claims/"
	indexPrefix   = "index/"
	clockPrefix   = filesPrefix + "_clock/"
	probePrefix   = partsPrefix + "probe/" // sorts after all moments

	partSuffix   = ".json"
	momentLayout = "20060102T150405Z"
)

// A location may be shared with other programs, and words such as "files" and "index" are common
// folder names. These patterns match only the names that this package generates, including the
// temporary ones that tier.Dir derives from them.
var (
	fileName = regexp.MustCompile(`^(files/[^/]+/[0-9a-f]{64}-[A-Z2-7]{8}(\.part\d+)?|` +
		`backups/\d{8}T\d{6}Z/[^/]+\.json\.part\d+)$`)
	markName = regexp.MustCompile(`^((files/_clock|backups/probe)/[A-Z2-7]{26}|` +
		`claims/\d{8}T\d{6}Z/` + claimPattern + `|` +
		`index/\d{8}T\d{6}Z-[^/]+|pruned/\d{8}T\d{6}Z)(\.part\d+)?$`)
)

// isOwn reports whether this package has written o as a database file or an unfinished part, or as
// a probe, a claim, an index entry or a prune mark, all of which are empty.
func isOwn(o tier.Object) bool {
	return fileName.MatchString(o.Name) || (o.Size == 0 && markName.MatchString(o.Name))
}

func momentName(moment time.Time) string { return moment.UTC().Format(momentLayout) }

func partName(moment time.Time, node string) string {
	return partsPrefix + momentName(moment) + "/" + url.PathEscape(node) + partSuffix
}

// indexName is the name of the index entry of a part.
func indexName(moment time.Time, node string) string {
	return indexPrefix + momentName(moment) + "-" + url.PathEscape(node)
}

// indexedPart returns the name of the part that an index entry refers to.
func indexedPart(entry string) (name string, ok bool) {
	moment, node, _ := strings.Cut(strings.TrimPrefix(entry, indexPrefix), "-")
	name = partsPrefix + moment + "/" + node + partSuffix
	_, _, ok = parsePartName(name)
	return name, ok
}

// nodePrefix is the prefix of a node's files.
func nodePrefix(node string) string { return filesPrefix + url.PathEscape(node) + "/" }

// parsePartName is the inverse of partName. ok is false for any other name, and callers must leave
// such objects alone.
func parsePartName(name string) (moment time.Time, node string, ok bool) {
	dir, base := path.Split(strings.TrimPrefix(name, partsPrefix))
	moment, err := time.Parse(momentLayout, strings.TrimSuffix(dir, "/"))
	base, ok = strings.CutSuffix(base, partSuffix)
	node, nodeErr := url.PathUnescape(base)
	return moment, node, ok && err == nil && nodeErr == nil
}
