package kvdtest

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
)

// BuildOptions selects the checks that Build adds to a release build.
type BuildOptions struct {
	Race       bool // the race detector
	Assertions bool // those of package invariants; only the linker has to run again
}

// Build builds kvd into a new directory, which it puts first in PATH and the caller must remove.
// Other build flags apply only if they are in GOFLAGS. The working directory must be inside the
// module.
func Build(o BuildOptions) (dir string, err error) {
	if dir, err = os.MkdirTemp("", "systemtest"); err != nil {
		return "", err
	}
	build := exec.Command("go", "build", fmt.Sprint("-race=", o.Race), "-buildvcs=false",
		fmt.Sprint("-ldflags=-X=kvd/replication/internal/invariants.forced=", o.Assertions),
		"-o", dir, "kvd/cmd/kvd")
	if out, err := build.CombinedOutput(); err != nil {
		return dir, fmt.Errorf("%v: %w\n%s", build, err, out)
	}
	return dir, os.Setenv("PATH", dir+string(filepath.ListSeparator)+os.Getenv("PATH"))
}
