package wal

// A synced group normally takes two operations, a write and a sync. This file combines them where
// the file allows it. See [Writer] for groups, and flush.go for prewriting, which fills a segment
// with zeros ahead of its frames.

// durableWriter is a File that can write and sync a range in one operation, such as a file of
// package vfs. If done is false, the caller must use WriteAt and Sync instead.
type durableWriter interface {
	TryWriteDurably(p []byte, off int64) (done bool, err error)
}

// writeFrame writes a frame at the current offset of its segment. If the group needs a sync and the
// frame is all that the sync would have to cover, it tries to do both in one operation.
func (s *segment) writeFrame(g *group, frame []byte) error {
	// The combined operation makes only its own range durable. It cannot replace the first sync of
	// a segment, which also covers what the creator of the file has written. Nor can it be used
	// beyond the prewritten range, where the sync has to cover the next step of prewriting.
	isOnlyFrame := len(g.parts) == 1 && s == g.seg
	isRestDurable := s.hasSynced && !s.dirty
	isPrewritten := s.initialized <= s.prewritten
	canCombine := g.sync && isOnlyFrame && isRestDurable && isPrewritten
	if f, ok := s.file.(durableWriter); ok && canCombine {
		if done, err := f.TryWriteDurably(frame, s.off); done {
			if err == nil {
				g.syncs++
			}
			return err
		}
	}

	s.dirty = true
	_, err := s.file.WriteAt(frame, s.off)
	return err
}
