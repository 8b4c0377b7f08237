package manifest

import (
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"kvd/lsm/vfs"
)

// Claim lists the objects of one owner that a copy of its database needs. The copy, which is called
// the holder, stores it as an object under the owner's prefix. It is text, so that an operator can
// see whose it is:
//
//	# needed by "/srv/kvd-test" on "host-2"
//	5f0c1b7e9a3d2c41/000012-9e3779b97f4a7c15.sst 0000000000000000
//
// Each object has the [LinkID] of the holder's tail file, or 0.
type Claim map[string]uint64

// MaxClaimBytes suffices for four million SSTables.
const MaxClaimBytes = 256 << 20

// LinkID identifies a file that has several hard links. Two processes get the same ID only if they
// see the very same file, and not even for a clone of its disk. The ID is 0 if the file has one
// link, or if that certainty is impossible.
func LinkID(file vfs.Inode) uint64 {
	if file.Links == 1 {
		return 0
	}
	return FileID(file)
}

// FileID is what LinkID returns for the file while it has several links.
func FileID(file vfs.Inode) uint64 {
	if file.ID == 0 || file.Mount == 0 {
		return 0
	}
	return file.ID ^ file.Mount*0x9e3779b97f4a7c15 // the odd factor spreads it over all bits
}

// ClaimPrefix returns the common prefix of the names of a holder's claims to an owner's objects. It
// sorts before the objects of all SSTables, so a listing that ends early lacks those too.
func ClaimPrefix(owner, holder uint64) string {
	return fmt.Sprintf("%s000000-copy-%016x-", ObjectPrefix(owner), holder)
}

// ClaimName returns the name of a claim. number is random, because no name is used twice.
func ClaimName(owner, holder, number uint64) string {
	return fmt.Sprintf("%s%016x", ClaimPrefix(owner, holder), number)
}

var claimNamePattern = regexp.MustCompile(`^[0-9a-f]{16}/000000-copy-[0-9a-f]{16}-[0-9a-f]{16}$`)

// IsClaimName reports whether name is a result of ClaimName.
func IsClaimName(name string) bool { return claimNamePattern.MatchString(name) }

// Encode returns the text of the claim, for the holder with the given directory and host.
func (c Claim) Encode(dir, host string) string {
	var text strings.Builder
	fmt.Fprintf(&text, "# needed by %q on %q\n", dir, host)
	for _, object := range slices.Sorted(maps.Keys(c)) {
		fmt.Fprintf(&text, "%s %016x\n", object, c[object])
	}
	return text.String()
}

// DecodeClaim is the inverse of Encode. A failed upload may have left only the beginning of the
// text. That is a smaller claim, and its holder writes another. Any other text is an error.
func DecodeClaim(text string) (Claim, error) {
	c := make(Claim)
	for line := range strings.Lines(text) {
		line, isComplete := strings.CutSuffix(line, "\n")
		if strings.HasPrefix(line, "#") || (!isComplete && strings.HasPrefix(text, "#")) {
			continue
		}

		object, digits, _ := strings.Cut(line, " ")
		link, err := strconv.ParseUint(digits, 16, 64)
		if err != nil || !IsObjectName(object) {
			return nil, fmt.Errorf("invalid line %.80q", line)
		}
		c[object] = link
	}
	return c, nil
}

// Covers reports whether c protects each object of needed at least as well as needed would.
func (c Claim) Covers(needed Claim) bool {
	for object, link := range needed {
		if has, ok := c[object]; !ok || (has != 0 && has != link) {
			return false
		}
	}
	return true
}
