//go:build !lmdb

package main

func lmdbEngines() []*engine { return nil }
