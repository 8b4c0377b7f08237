// Package filecache bounds the number of descriptors that immutable files hold. A [File] stays
// usable from Open to Close, but its descriptor may be closed to make room for another file. The
// next read then reopens the file by name.
//
// The caller must therefore not delete or rename a file before closing it. If another program does,
// a read that needs to reopen the file fails with a corruption error. The package does not check
// the contents of a reopened file. SSTable checksums are seeded with the ID of the SSTable, so a
// file that was replaced by a different one fails them.
//
// When the process runs out of descriptors, the cache gives some up, but keeps a floor. A file that
// cannot be reopened is then read through a memory mapping, where the platform allows that.
//
// On Linux, the same mapping can serve small reads while the whole file is in the page cache, which
// saves their system calls; see [Cache.AllowMappedReads].
//
// A read of a file that has a descriptor takes no lock. Until the cache first has to close a
// descriptor, it does not write to shared memory either.
package filecache
