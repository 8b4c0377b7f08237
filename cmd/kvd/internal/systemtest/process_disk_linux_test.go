package systemtest

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
)

// inNamespace is set in the child process that runs in its own mount namespace.
const inNamespace = "KVD_TEST_IN_NAMESPACE"

const mayNotMount = "may not mount:"

// TestProcessDiskFull runs nodes on a small file system that repeatedly fills up. Writes must fail
// with ErrDiskFull, reads must continue, no acknowledged write may be lost even if the node is
// killed, and writes must resume automatically when space is available.
//
// The file system is mounted in the namespace of a child process, and disappears with it.
func TestProcessDiskFull(t *testing.T) {
	if os.Getenv(inNamespace) != "" {
		fillDisks(t)
		return
	}
	systemTest(t) // the child process inherits the PATH with kvd
	t.Parallel()
	s := drawSeed(t)
	attributes := []*syscall.SysProcAttr{{Cloneflags: syscall.CLONE_NEWNS}, {
		Cloneflags:  syscall.CLONE_NEWNS | syscall.CLONE_NEWUSER,
		UidMappings: []syscall.SysProcIDMap{{HostID: os.Getuid(), Size: 1}},
		GidMappings: []syscall.SysProcIDMap{{HostID: os.Getgid(), Size: 1}},
	}}
	var reasons []error
	for _, a := range attributes {
		cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^TestProcessDiskFull$",
			"-test.v", fmt.Sprint("-seed=", s), fmt.Sprint("-budget=", *budget))
		cmd.Env = append(os.Environ(), inNamespace+"=1")
		cmd.SysProcAttr = a
		out, err := cmd.CombinedOutput()
		if len(out) == 0 && err != nil {
			reasons = append(reasons, err) // the child did not start
			continue
		}
		if _, reason, ok := strings.Cut(string(out), mayNotMount); ok {
			reason, _, _ = strings.Cut(reason, "\n")
			reasons = append(reasons, errors.New(strings.TrimSpace(reason)))
			continue
		}
		for line := range strings.Lines(string(out)) {
			if at := strings.Index(line, "proof: "); at >= 0 {
				t.Log(strings.TrimSpace(line[at:]))
			} else if at := strings.Index(line, "starts "); at >= 0 {
				t.Log(strings.TrimSpace(line[at:]))
			}
		}
		if err != nil {
			t.Fatalf("%v: %s", err, out)
		}
		return
	}
	t.Skipf("cannot mount a file system: %v", errors.Join(reasons...))
}

// smallDisk is a file system of a few megabytes.
type smallDisk struct {
	t     *testing.T
	dir   string
	bytes int64
}

func mountSmallDisk(t *testing.T, bytes int64) *smallDisk {
	d := &smallDisk{t: t, dir: t.TempDir(), bytes: bytes}
	if err := unix.Mount("none", d.dir, "tmpfs", 0, fmt.Sprint("size=", bytes)); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = unix.Unmount(d.dir, unix.MNT_DETACH) })
	return d
}

func (d *smallDisk) resize(bytes int64) {
	d.t.Helper()
	if err := unix.Mount("none", d.dir, "", unix.MS_REMOUNT, fmt.Sprint("size=", bytes)); err != nil {
		d.t.Fatalf("from %d to %d bytes: %v", d.bytes, bytes, err)
	}
	d.bytes = bytes
}

func (d *smallDisk) used() int64 {
	var s unix.Statfs_t
	if err := unix.Statfs(d.dir, &s); err != nil {
		d.t.Error(err)
	}
	return int64(s.Blocks-s.Bfree) * int64(s.Bsize)
}

// fillDisks is the part of TestProcessDiskFull that runs in the child process.
func fillDisks(t *testing.T) {
	err := unix.Mount("", "/", "", unix.MS_REC|unix.MS_PRIVATE, "")
	if err == nil {
		dir := t.TempDir()
		if err = unix.Mount("none", dir, "tmpfs", 0, "size=1m"); err == nil {
			err = unix.Unmount(dir, 0)
		}
	}
	if err != nil {
		t.Skip(mayNotMount, err)
	}
	diskRunners := runners
	if testform.Race { // the race detector multiplies the run time
		diskRunners = 1
	}
	began := time.Now()
	for i := range diskRunners {
		t.Run(fmt.Sprintf("runner%d", i), func(t *testing.T) {
			t.Parallel()
			for disk := uint64(0); disk == 0 || time.Since(began) < *budget; disk++ {
				t.Run("disk", func(t *testing.T) { fillOneDisk(t, *seed+disk<<8+uint64(i), i) })
				if t.Failed() {
					return
				}
			}
		})
	}
}

// fillOneDisk fills a small disk one or more times. round selects the scenario of the first fill.
func fillOneDisk(t *testing.T, seed uint64, round int) {
	r := rand.New(rand.NewPCG(seed, 11))
	size := int64(4<<20 + r.IntN(3)<<20)
	if *budget > 0 {
		size += int64(r.IntN(12)) << 20
	}
	disk := mountSmallDisk(t, size)
	// The keys hold twice as many bytes as fit on the disk.
	const writers, meanBytes = 4, 8 << 10
	l := newNodeRunner(t, seed, writers, int(2*size/(writers*meanBytes)))
	defer l.report()
	l.data = filepath.Join(disk.dir, "data")
	l.choose = chooseFilling
	l.args = []string{"--memtable", fmt.Sprintf("%dKiB", 64<<r.IntN(3)), "--cache", "1MiB"}
	l.open()
	l.check(true)
	rounds := 1
	if *budget > 0 {
		rounds += l.r.IntN(4)
	}
	for i := range rounds {
		l.fill(disk, round+i)
	}
	disk.resize(64 << 20)
	w := l.startFullDiskLoad()
	l.awaitWrites(disk, w, 10)
	l.stopLoad()
	l.signal(syscall.SIGTERM)
	if code := l.awaitExit(); code != cli.ExitOK {
		t.Errorf("the node exited with %d after SIGTERM", code)
	}
	l.afterExit()
	l.open()
	l.check(true)
	l.signal(syscall.SIGKILL)
	l.awaitExit()
	l.afterExit()
}

// chooseFilling chooses operations that fill a disk.
func chooseFilling(r *rand.Rand, w *writerModel) (lsm.Durability, []change) {
	class := lsm.Durability(r.IntN(3))
	name := w.pickKey(r)
	switch pick := r.IntN(100); {
	case name == "":
		return class, nil
	case pick < 5:
		return class, []change{{name, -1}}
	case pick < 10:
		return class, []change{{name, 100000 + r.IntN(100000)}}
	case pick < 20 && !w.groupInDoubt():
		changes := []change{{name, r.IntN(16 << 10)}}
		for _, other := range w.names[:groupKeys] {
			changes = append(changes, change{other, 500})
		}
		return class, changes
	}
	return class, []change{{name, r.IntN(16 << 10)}}
}

// fill fills the disk under a running node, then kills, keeps or stops the node depending on round.
// It then frees space and checks that writes resume.
func (l *nodeRunner) fill(disk *smallDisk, round int) {
	t := l.t
	ballast := filepath.Join(disk.dir, "ballast")
	if err := os.WriteFile(ballast, make([]byte, 1<<20+l.r.IntN(1<<19)), 0o600); err != nil {
		_ = os.Remove(ballast) // the disk is already full
	}
	w := l.fillUntilFull()
	l.measure()
	l.checkReadsWhileFull()
	running := true
	switch round % 3 {
	case 0: // killed while full
		l.signal(syscall.SIGKILL)
		l.awaitExit()
		l.afterExit()
		running = l.reopenFull(disk)
	case 1:
	case 2: // stopped while full
		l.signal(syscall.SIGTERM)
		graceful := l.awaitExit() == cli.ExitOK
		l.afterExit()
		if running = l.tryReopenFull(disk); running {
			l.check(graceful)
		}
	}
	if running && l.load == nil {
		w = l.startFullDiskLoad()
	}
	acked := w.acked.Load()
	smaller := l.freeSpace(disk, ballast)
	if pick := l.r.IntN(4); running && pick < 2 {
		if pick == 0 {
			l.pause(time.Second) // kill while the node tries to resume writes
		} else {
			l.measure()                     // now, because it would delay the kill
			l.awaitWrites(disk, w, acked+1) // kill just after writes resume
		}
		l.signal(syscall.SIGKILL)
		l.awaitExit()
		l.afterExit()
		// By then the writers may have filled the disk again.
		running = l.reopenFull(disk)
		disk.resize(disk.bytes + 4<<20)
		if running {
			w, acked = l.startFullDiskLoad(), 0
		}
	}
	if !running {
		l.open()
		l.check(false)
		w, acked = l.startFullDiskLoad(), 0
	}
	l.awaitWrites(disk, w, acked+10)
	if smaller > 0 {
		l.deleteMost(disk, ballast, smaller)
	}
	if t.Failed() {
		t.FailNow()
	}
	l.stopLoad()
}

// startFullDiskLoad starts clients that tolerate ErrDiskFull.
func (l *nodeRunner) startFullDiskLoad() *workload {
	l.load = &workload{t: l.t, model: l.model, clients: l.clients, choose: l.choose,
		diskFullPause: time.Millisecond}
	l.load.start(l.r, 1)
	return l.load
}

// fillUntilFull writes until every writer has received ErrDiskFull at least twice.
func (l *nodeRunner) fillUntilFull() *workload {
	l.t.Helper()
	w := l.startFullDiskLoad()
	told := 0
	full := l.await(func() bool {
		told = 0
		for i := range w.full {
			if w.full[i].Load() >= 2 {
				told++
			}
		}
		return told == len(w.full)
	})
	if !full {
		l.t.Fatalf("after %d writes only %d writers received ErrDiskFull", w.acked.Load(),
			told)
	}
	l.fills++
	return w
}

// checkReadsWhileFull scans and validates all keys while the node refuses writes.
func (l *nodeRunner) checkReadsWhileFull() {
	l.t.Helper()
	floors := map[string]int{}
	for _, w := range l.model.writers {
		for _, name := range w.names {
			floors[name] = w.floor(name)
		}
	}
	stored, err := scanAll(l.t.Context(), l.clients[2])
	if err != nil {
		l.t.Fatalf("reading while the disk is full: %v", err)
	}
	for name, floor := range floors {
		value, ok := stored[name]
		if _, err := l.model.writerOf(name).checkRead(name, value, ok, floor); err != nil {
			l.t.Fatalf("while the disk is full: %v", err)
		}
	}
}

// failedStartBytes is the space that any number of failed starts may consume: one log file.
const failedStartBytes = 32 << 10

// tryReopenFull starts the node on a full disk and reports whether it succeeded. A failed start
// must explain the cause and must not consume more space with each attempt.
func (l *nodeRunner) tryReopenFull(disk *smallDisk) bool {
	l.t.Helper()
	before := disk.used()
	for range 3 {
		err := l.tryOpen()
		if err == nil {
			l.events["opened while full"]++
			return true
		}
		l.events["not opened while full"]++
		if !strings.Contains(err.Error(), "no space left on device") ||
			!strings.Contains(err.Error(), "no data is lost; free some disk space") {
			l.t.Fatalf("unexpected error from a start on a full disk: %v", err)
		}
		l.verify()
		if used := disk.used(); used > before+failedStartBytes {
			l.t.Errorf("failed starts consumed %d bytes of a full disk", used-before)
		}
	}
	return false
}

func (l *nodeRunner) reopenFull(disk *smallDisk) bool {
	l.t.Helper()
	if !l.tryReopenFull(disk) {
		return false
	}
	l.check(false)
	return true
}

// freeSpace frees space or enlarges the disk. If the extra space is only lent so that deletes can
// run, it returns the size to shrink the disk back to.
func (l *nodeRunner) freeSpace(disk *smallDisk, ballast string) (smaller int64) {
	_, err := os.Stat(ballast)
	switch pick := l.r.IntN(3); {
	case pick == 0 && err == nil:
		if err := os.Remove(ballast); err != nil {
			l.t.Fatal(err)
		}
		l.events["ballast removed"]++
	case pick <= 1 && disk.bytes < 32<<20:
		disk.resize(disk.bytes + 2<<20)
		l.events["disk grown"]++
	default:
		smaller = disk.bytes
		disk.resize(disk.bytes + 4<<20)
		l.events["most deleted"]++
	}
	return smaller
}

// awaitWrites waits until w has n acknowledged writes.
func (l *nodeRunner) awaitWrites(disk *smallDisk, w *workload, n int64) {
	l.t.Helper()
	began := time.Now()
	if !l.await(func() bool { return w.acked.Load() >= n }) {
		text, _ := os.ReadFile(l.log())
		l.t.Fatalf("writes did not resume after space was freed; of %d bytes %d are used, %d writes "+
			"acknowledged, %d in doubt, %d wanted; node log: %s", disk.bytes, disk.used(),
			w.acked.Load(), w.inDoubt.Load(), n, text[max(0, len(text)-4000):])
	}
	l.resumeTimes = append(l.resumeTimes, time.Since(began))
}

// deleteMost deletes most keys and compacts, which needs extra space. It then shrinks the disk back
// to the size that was full, on which the remaining data and the ballast file must fit.
func (l *nodeRunner) deleteMost(disk *smallDisk, ballast string, smaller int64) {
	l.t.Helper()
	var others int64
	if b, err := os.Stat(ballast); err == nil {
		others = b.Size()
	}
	disk.resize(2 * disk.bytes)
	l.awaitWrites(disk, l.load, l.load.acked.Load()+10)
	l.stopLoad()
	next := make([]int, len(l.model.writers))
	l.choose = func(r *rand.Rand, w *writerModel) (lsm.Durability, []change) {
		var changes []change
		for ; next[w.id] < len(w.names)*9/10 && len(changes) < 20; next[w.id]++ {
			w.mu.Lock()
			if name := w.names[next[w.id]]; next[w.id] >= groupKeys && !w.keys[name].inDoubt() {
				changes = append(changes, change{name, -1})
			}
			w.mu.Unlock()
		}
		return lsm.Async, changes
	}
	w := l.startFullDiskLoad()
	l.choose = chooseFilling
	w.writing.Wait() // the writers return after their last key
	if err := l.clients[2].Compact(w.ctx, nil, nil); err != nil {
		l.t.Errorf("compact: %v", err)
	}
	if !l.await(func() bool { return disk.used()-others < (smaller-others)*3/4 }) {
		l.t.Fatalf("%d of %d bytes are still used after most keys were deleted and compacted",
			disk.used()-others, smaller-others)
	}
	l.stopLoad()
	disk.resize(smaller)
}
