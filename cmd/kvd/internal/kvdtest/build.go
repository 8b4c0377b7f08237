package kvdtest

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
)

// Build builds kvd into a new directory, which it puts first in PATH and the caller must remove.
// Build flags other than -race apply only if they are in GOFLAGS. The working directory must be
// inside the module.
func Build(hasRaceDetector bool) (dir string, err error) {
	if dir, err = os.MkdirTemp("", "systemtest"); err != nil {
		return "", err
	}
	build := exec.Command("go", "build", fmt.Sprint("-race=", hasRaceDetector), "-buildvcs=false",
		"-o", dir, "kvd/cmd/kvd")
	if out, err := build.CombinedOutput(); err != nil {
		return dir, fmt.Errorf("%v: %w\n%s", build, err, out)
	}
	return dir, os.Setenv("PATH", dir+string(filepath.ListSeparator)+os.Getenv("PATH"))
}
