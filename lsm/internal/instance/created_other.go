//go:build !linux

package instance

import "time"

func creationTime(name string) (time.Time, error) { return modificationTime(name) }
