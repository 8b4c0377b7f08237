package nodebackup

import (
	"context"
	"slices"
	"strconv"
	"strings"
	"time"

	"kvd/lsm/tier"
)

// A part appears in the store only when its upload has finished, which may take longer than the
// other nodes may wait with their checkpoints. A node of a cluster therefore announces a scheduled
// part with an empty object, saving/SECONDS-NODE, and deletes that afterwards.
const announcementPrefix = "saving/"

// announcement says that a node is saving its part of the backup of a moment.
type announcement struct {
	moment time.Time
	node   string
}

func (a announcement) name() string {
	return announcementPrefix + strconv.FormatInt(a.moment.Unix(), 10) + "-" + a.node
}

func (a announcement) write(ctx context.Context, s tier.Store) error {
	return s.Put(ctx, a.name(), strings.NewReader(""), 0)
}

// withdraw deletes the announcement. After a failure the node's next listing tries again.
func (a announcement) withdraw(ctx context.Context, s tier.Store) { _ = s.Delete(ctx, a.name()) }

func listAnnouncements(ctx context.Context, s tier.Store) (all []announcement, err error) {
	for o, err := range s.List(ctx, announcementPrefix) {
		if err != nil {
			return nil, err
		}
		digits, node, _ := strings.Cut(strings.TrimPrefix(o.Name, announcementPrefix), "-")
		if seconds, err := strconv.ParseInt(digits, 10, 64); err == nil && o.Size == 0 {
			all = append(all, announcement{time.Unix(seconds, 0).UTC(), node})
		}
	}
	return all, nil
}

// withdrawStale returns the announcements of other nodes. It withdraws those of self, which is not
// saving a scheduled part when it lists: they are left from a crash.
func withdrawStale(ctx context.Context, s tier.Store, all []announcement, self string) (
	others []announcement) {
	for _, a := range all {
		if a.node == self {
			a.withdraw(ctx, s)
		} else {
			others = append(others, a)
		}
	}
	return others
}

// withAnnounced adds to the listed backups what members have announced.
func withAnnounced(seen []backupState, announced []announcement, members []string) []backupState {
	for _, a := range announced {
		if !slices.Contains(members, a.node) {
			continue
		}
		i := slices.IndexFunc(seen, func(s backupState) bool { return s.moment.Equal(a.moment) })
		if i < 0 {
			i = len(seen)
			seen = append(seen, backupState{moment: a.moment, missing: members})
		}
		seen[i].isSaving = seen[i].isSaving || slices.Contains(seen[i].missing, a.node)
	}
	return seen
}
