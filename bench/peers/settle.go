package main

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"
)

const (
	quietWindow  = 100 * time.Millisecond
	quietWindows = 3
	quietCPU     = 5 * time.Millisecond // per window
	quietMax     = 90 * time.Second     // for a database that fits in memory
)

// settle waits for the engine's background work to finish, and returns how long that took.
//
// For fairness, the rule is the same for all engines. The work is finished when, for three
// consecutive windows of 100 ms, the process used less than 5% of a core, no file in dir was
// created, removed or modified, and no thread was waiting for the disk at the end. A long sync uses
// no CPU and changes no file. Those windows are not counted. The second result is false if the
// process was still busy after longest.
func settle(dir string, longest time.Duration) (time.Duration, bool) {
	start := time.Now()
	files := listing(dir)
	quiet := 0
	for {
		// Only the sleep counts. With many files or threads, the checks alone exceed quietCPU.
		before := processCPU()
		time.Sleep(quietWindow)
		cpu := processCPU() - before
		nowFiles := listing(dir)
		if nowFiles == files && cpu < quietCPU && !waitingForDisk() {
			quiet++
		} else {
			quiet = 0
		}

		files = nowFiles
		took := time.Since(start)
		if quiet == quietWindows {
			return max(took-quietWindows*quietWindow, 0), true
		}
		if took > longest {
			return took, false
		}
	}
}

// waitingForDisk reports whether a thread of this process is in uninterruptible sleep.
func waitingForDisk() bool {
	threads, _ := filepath.Glob("/proc/self/task/*/stat") // the pattern is valid
	return slices.ContainsFunc(threads, func(stat string) bool {
		return strings.Contains(contents(stat), ") D ")
	})
}

// quiet is a store's directory. A store embeds it to implement Settle with settle.
type quiet string

// Settle returns when the background work is over, or after 90 s.
func (q quiet) Settle() error {
	if took, ok := settle(string(q), quietMax); !ok {
		return fmt.Errorf("peers: still busy after %v", took)
	}
	return nil
}

// listing returns the names and modification times of the files under dir as a comparable string.
func listing(dir string) string {
	var b strings.Builder
	walk(dir, func(path string, info os.FileInfo) {
		b.WriteString(path)
		b.WriteByte(' ')
		b.WriteString(info.ModTime().String())
		b.WriteByte('\n')
	})
	return b.String()
}

// diskBytes returns the disk space that dir uses. It counts allocated blocks rather than file
// sizes, because engines preallocate and truncate files. It omits the files whose names contain
// one of skip.
func diskBytes(dir string, skip ...string) int64 {
	total := int64(0)
	walk(dir, func(_ string, info os.FileInfo) {
		inName := func(part string) bool { return strings.Contains(info.Name(), part) }
		st, ok := info.Sys().(*syscall.Stat_t)
		if ok && !slices.ContainsFunc(skip, inName) {
			total += st.Blocks * 512
		}
	})
	return total
}

func walk(dir string, visit func(path string, info os.FileInfo)) {
	_ = filepath.Walk(dir, func(path string, info os.FileInfo, err error) error {
		if err == nil && !info.IsDir() { // a file may be removed during the walk
			visit(path, info)
		}
		return nil
	})
}
