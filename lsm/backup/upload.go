package backup

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"io"
	"math"
	"path"
	"slices"
	"strings"

	"golang.org/x/sync/errgroup"

	"kvd/lsm/internal/pacing"
	"kvd/lsm/tier"
	"kvd/lsm/vfs"
)

// upload transfers the files of one Save, which writes a [Part]: one node's portion of a backup. It
// avoids a transfer in two ways. An SSTable that the node's last part lists under the same UID is
// reused without being read. Any other file is hashed, and may then match a leftover: a recent
// object, such as one from an interrupted Save.
type upload struct {
	store    tier.Store
	source   *source
	prefix   string // object name prefix of the node's files
	progress *Progress
	diskSlot chan struct{} // serializes whole-file reads, to leave disk bandwidth for the WAL

	last      map[string]File    // SSTables of the node's last part, by UID
	existing  map[string]int64   // sizes of the node's usable objects, by name
	leftovers map[content]string // names of those that are recent enough to reuse
}

// content identifies the bytes of a file.
type content struct {
	sum  string
	size int64
}

// scanStore finds the node's objects that this Save may reuse, and sets p.Started.
func (u *upload) scanStore(ctx context.Context, p *Part, all []Backup) error {
	if err := u.readLast(ctx, p, all); err != nil {
		return err
	}

	corrupt, err := listCorruptFiles(ctx, u.store, u.prefix)
	if err != nil {
		return err
	}

	now, err := StoreTime(ctx, u.store)
	if err != nil {
		return err
	}

	p.Started = nextStart(now, p.Moment, all)
	files, err := listObjects(ctx, u.store, u.prefix)
	u.existing = map[string]int64{}
	u.leftovers = map[content]string{}

	for _, o := range files {
		if corrupt[o.Name] || o.Archived {
			continue
		}
		u.existing[o.Name] = o.Size
		sum, suffix, _ := strings.Cut(path.Base(o.Name), "-")
		isTemporary := strings.Contains(suffix, ".part") // from an unfinished Put of tier.Dir
		if now.Sub(o.Written) < maxLeftoverAge && !isTemporary {
			u.leftovers[content{sum, o.Size}] = o.Name
		}
	}
	return err
}

// readLast fills u.last with the intact SSTables of the node's last readable part.
func (u *upload) readLast(ctx context.Context, p *Part, all []Backup) error {
	u.last = map[string]File{}
	for _, b := range slices.Backward(all) {
		i := slices.IndexFunc(b.Parts, func(x Part) bool { return x.Node == p.Node && !x.Corrupt })
		if i < 0 {
			continue
		}

		last, err := readListedPart(ctx, u.store, b.objects[i], true)
		if isUnreadable(err) {
			continue
		}

		for _, f := range last.Files {
			if f.UID != "" && f.Corruption == "" {
				u.last[f.UID] = f
			}
		}
		return err
	}

	return nil
}

// saveFiles stores all files of the source and returns the file list for the part.
func (u *upload) saveFiles(ctx context.Context) ([]File, error) {
	files, err := u.source.files()
	if err != nil {
		return nil, err
	}
	for _, f := range files {
		u.progress.Total.Add(f.Bytes)
	}

	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(maxTransfers)
	for i := range files {
		group.Go(func() error { return u.save(ctx, &files[i]) })
	}
	return files, group.Wait()
}

// save uploads a file, unless it can reuse an existing object, and fills in f.Sum and f.Object. For
// an SSTable that is lost or unreadable, it sets f.Corruption and leaves f.Object empty.
func (u *upload) save(ctx context.Context, f *File) error {
	if ok, err := u.reuseLast(ctx, f); ok || err != nil {
		return err
	}

	file, err := u.source.open(ctx, f.Name)
	if lost, ok := errors.AsType[*lostTableError](err); ok {
		f.Corruption = lost.Error()
		return nil
	}
	if err != nil {
		return err
	}
	defer file.Close()

	if err := u.examine(ctx, f, file); err != nil {
		if f.Corruption == "" || ctx.Err() != nil {
			return err
		}
		return nil // an unreadable SSTable must not prevent saving the other files
	}

	if ok, err := u.reuseLeftover(ctx, f); ok || err != nil {
		return err
	}

	// Each attempt uses a new name. An object left by a failed attempt is either verified by
	// reuseLeftover before a backup references it, or deleted by Prune.
	err = withRetry(ctx, func() error {
		f.Object = u.prefix + f.Sum + "-" + rand.Text()[:8]
		return u.store.Put(ctx, f.Object, u.reread(ctx, file), f.Bytes)
	})
	if err == nil {
		u.progress.Done.Add(f.Bytes)
		u.progress.Sent.Add(f.Bytes)
	}
	return err
}

// reread returns a reader for a further pass over a file, which a server may slow down; see package
// pacing. The file is in the page cache by then, so the pass normally counts only as processor
// time. If the store is a directory, it counts as disk time, because the copy may be written and
// synced on the disk of the database.
func (u *upload) reread(ctx context.Context, file io.ReaderAt) io.ReaderAt {
	if _, isDirectory := u.store.(*tier.Dir); isDirectory {
		return pacing.Reader(ctx, file)
	}
	return pacing.Rereader(ctx, file)
}

// reuseLast reuses the object that the last part has for the same SSTable, if it is still readable.
// That takes a request, because listings do not reveal every archive tier.
func (u *upload) reuseLast(ctx context.Context, f *File) (ok bool, err error) {
	old, ok := u.last[f.UID]
	if !ok || old.Bytes != f.Bytes || u.existing[old.Object] != f.Bytes {
		return false, nil
	}

	size, err := sizeOf(ctx, u.store, old.Object)
	if errors.Is(err, tier.ErrNotFound) || errors.Is(err, tier.ErrArchived) {
		return false, nil
	}
	if err != nil || size != f.Bytes {
		return false, err
	}

	f.Sum = old.Sum
	f.Object = old.Object
	u.progress.Done.Add(f.Bytes)
	return true, nil
}

// reuseLeftover reuses a recent object with the same hash and size. It reads the whole object,
// because the Save that uploaded it may have stopped before the upload was verified.
func (u *upload) reuseLeftover(ctx context.Context, f *File) (ok bool, err error) {
	f.Object = u.leftovers[content{f.Sum, f.Bytes}]
	if f.Object == "" {
		return false, nil
	}

	err = fetch(ctx, u.store, f, io.Discard, new(Progress))
	_, isCorrupt := errors.AsType[*corruptionError](err)
	if isCorrupt || errors.Is(err, tier.ErrArchived) {
		return false, nil
	}
	if err == nil {
		u.progress.Done.Add(f.Bytes)
	}
	return err == nil, err
}

// examine sets f.Bytes and f.Sum, and f.Corruption if the file is a corrupt SSTable. SSTables are
// checked before the upload, because later backups reuse them without reading them again.
func (u *upload) examine(ctx context.Context, f *File, file vfs.File) error {
	u.diskSlot <- struct{}{}
	defer func() { <-u.diskSlot }()

	err := ctx.Err()
	if err != nil { // do not read the remaining files after cancellation
		return err
	}

	paced := pacing.Reader

	// Only SSTables have a UID. Their check reads the file, so the hash is a second pass.
	if f.UID != "" {
		f.Corruption = u.source.checkTable(ctx, f.Name, file)
		paced = u.reread
	}

	hash := sha256.New()
	all := io.NewSectionReader(paced(ctx, file), 0, math.MaxInt64)
	f.Bytes, err = io.Copy(hash, all)
	if err == nil {
		f.Sum = hex.EncodeToString(hash.Sum(nil))
	}
	return err
}
