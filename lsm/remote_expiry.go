package lsm

// remoteExpiringBytes returns Meta.ExpiringBytes, the size of the expiring entries, for a remote
// SSTable. The manifest lacks that field, so it is read from the tail file, the local end of the
// SSTable (see remote_table.go), without loading the filter and the index. After an error it
// returns 0, which costs at most a download. The first reader or the scrubber reports the error.
func (t *table) remoteExpiringBytes() uint64 {
	if t.meta.Expiry.First == 0 || !t.inStore() {
		return 0
	}
	tail, err := t.db.files.Open(t.name)
	if err != nil {
		return 0
	}
	defer tail.Close() // it is only read
	// The reader needs no block cache (nil), and the limit 0 keeps it from loading the filter and
	// the index.
	r, err := t.remoteFile(tail).NewReader(t.meta, nil, 0)
	if err != nil {
		return 0
	}
	defer r.Close()
	return r.Properties().ExpiringBytes
}
