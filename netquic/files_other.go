//go:build !(linux || darwin || freebsd || netbsd || openbsd || dragonfly)

package netquic

import "io/fs"

func ownedByRoot(fs.FileInfo) bool { return false }

func isGroupTrusted(fs.FileInfo) bool { return false }

func isWritable(string) bool { return true }

func lockDir(string) (unlock func(), err error) { return func() {}, nil }
