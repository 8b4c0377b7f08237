package server

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
)

// Markers are small files in the data directory. Checkpoints and backups do not include them, and
// older versions ignore them.
const (
	// rejoinMarker holds the address of a member that connected to this node before it
	// bootstrapped. It applies only while the database has no topology.
	rejoinMarker = "rejoin"
)

// saveMarker replaces a marker atomically and durably.
func saveMarker(dir, name, text string) error {
	temp := filepath.Join(dir, name+".new")
	f, err := os.Create(temp)
	if err != nil {
		return err
	}
	_, err = f.WriteString(text)
	if err = errors.Join(err, f.Sync(), f.Close()); err != nil {
		return err
	}
	if err := os.Rename(temp, filepath.Join(dir, name)); err != nil {
		return err
	}
	d, err := os.Open(dir)
	if err != nil {
		return err
	}
	return errors.Join(d.Sync(), d.Close())
}

// loadMarker returns "" if there is no such marker.
func loadMarker(dir, name string) (string, error) {
	text, err := os.ReadFile(filepath.Join(dir, name))
	if errors.Is(err, fs.ErrNotExist) {
		return "", nil
	}
	return string(text), err
}
