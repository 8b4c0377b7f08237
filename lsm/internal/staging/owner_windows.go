package staging

import "io/fs"

// sameOwner reports false, so that Set.link never links the files to be ingested, and they are
// always copied. A hard link would keep their access control lists instead of inheriting that of
// the data directory.
func sameOwner(_, _ fs.FileInfo) bool { return false }
