//go:build !linux

package tier

import "os"

// These functions control the page cache on Linux; see dir_linux.go. Elsewhere they do nothing, and
// the final sync of [Dir.Put] writes the whole object.

func dropCache(*os.File) {}

func startWriteback(*os.File, int64, int64) error { return nil }
func awaitWriteback(*os.File, int64, int64) error { return nil }
