//go:build !linux

package tier

import "os"

func dropCache(*os.File) {}

func startWriteback(*os.File, int64, int64) error { return nil }
func awaitWriteback(*os.File, int64, int64) error { return nil }
