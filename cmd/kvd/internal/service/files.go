package service

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strings"

	"github.com/BurntSushi/toml"

	"kvd/cmd/kvd/internal/flattoml"
	"kvd/cmd/kvd/internal/platform"
	"kvd/lsm/smallfile"
	"kvd/lsm/vfs"
)

// ReplaceFile atomically and durably replaces the contents of path. An owner of -1 means the owner
// of the process.
func ReplaceFile(path string, b []byte, perm fs.FileMode, uid, gid int) error {
	f, err := os.CreateTemp(filepath.Dir(path), "."+filepath.Base(path)+".tmp*")
	if err != nil {
		return fmt.Errorf("write %s: %w", path, err)
	}
	defer os.Remove(f.Name()) // fails once renamed

	_, err = f.Write(b)
	if err == nil && (uid != -1 || gid != -1) { // Chown always fails on Windows
		err = f.Chown(uid, gid)
	}
	if err = errors.Join(err, f.Chmod(perm), f.Sync(), f.Close()); err != nil {
		return fmt.Errorf("write %s: %w", path, err)
	}
	if err := os.Rename(f.Name(), path); err != nil {
		return err
	}
	return vfs.OS.SyncDir(filepath.Dir(path))
}

// UpdateConfig sets keys in the configuration file at path. It keeps the comments, the other keys,
// the owner and the mode of the file.
func UpdateConfig(path string, settings map[string]string) error {
	path, err := filepath.EvalSymlinks(path)
	if err != nil {
		return err
	}
	info, statErr := os.Stat(path)
	old, err := smallfile.Read(path)
	if err = errors.Join(statErr, err); err != nil {
		return err
	}
	text, err := WithSettings(string(old), settings)
	if err != nil {
		return fmt.Errorf("%s: %w", path, err)
	}
	uid, gid := platform.Owner(info)
	return ReplaceFile(path, []byte(text), info.Mode().Perm(), uid, gid)
}

// WithSettings returns the TOML text with the given keys set. It edits lines, in order to keep the
// comments, and then verifies with the parser that only those keys have changed.
func WithSettings(text string, settings map[string]string) (string, error) {
	want := map[string]any{}
	got := map[string]any{}
	if err := flattoml.Decode([]byte(text), &want); err != nil {
		return "", err
	}

	keys := slices.Sorted(maps.Keys(settings))
	for _, key := range keys {
		line, err := toml.Marshal(map[string]string{key: settings[key]})
		if err != nil {
			return "", err
		}

		old := regexp.MustCompile(`(?m)^[ \t]*["']?` + regexp.QuoteMeta(key) + `["']?[ \t]*=.*\n?`)
		switch {
		case want[key] == settings[key]: // it has this value already
		case old.MatchString(text):
			text = old.ReplaceAllLiteralString(text, string(line))
		case text == "" || strings.HasSuffix(text, "\n"):
			text += string(line)
		default:
			text += "\n" + string(line)
		}
		want[key] = settings[key]
	}

	if _, err := toml.Decode(text, &got); err != nil || !reflect.DeepEqual(got, want) {
		return "", fmt.Errorf("cannot set %s automatically; write each setting on a single line",
			strings.Join(keys, ", "))
	}
	return text, nil
}
