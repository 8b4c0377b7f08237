package limits

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"syscall"
	"testing"

	"kvd/cmd/kvd/internal/kvdtest"
)

const mib = 1 << 20

// limits are the resources of one node.
type limits struct {
	memoryBytes, volumeBytes int64
	descriptors              int
	isTmpfs                  bool // the volume is in memory, which is much faster
}

// node is a kvd process under limits.
type node struct {
	*kvdtest.Member
	limits
	dir       string
	cgroup    string // empty if the test may not create one
	hasVolume bool
}

// launcher applies the limits and becomes the node. The volume is an ext4 image, because the pages
// of a tmpfs would count as the node's memory. It is mounted in a namespace that ends with the node.
const launcher = `set -e
cd "$DIR"
[ -z "$IMAGE" ] || mount -o loop "$IMAGE" volume
[ -z "$TMPFS_BYTES" ] || mount -t tmpfs -o "size=$TMPFS_BYTES" tmpfs volume
[ -z "$CGROUP" ] || echo $$ >"$CGROUP/cgroup.procs"
ulimit -n "$DESCRIPTORS"
exec "$@"`

// newNode prepares the cgroup and the volume of a node, and reports the limits that it must skip.
func (c *cluster) newNode(id string, l limits) *node {
	t := c.t
	n := &node{Member: c.Add(id), limits: l, dir: t.TempDir()}
	n.Data = "volume/data"
	if err := n.createCgroup(t); err != nil {
		t.Logf("%s: SKIPPED the memory cgroup; using --memory and checking the peak RSS: %v", id, err)
	}
	n.Launcher = []string{"env", "DIR=" + n.dir, "XDG_CONFIG_HOME=" + n.dir, "IMAGE=", "TMPFS_BYTES=",
		"CGROUP=" + n.cgroup, fmt.Sprint("DESCRIPTORS=", n.descriptors)}
	if err := n.createVolume(); err != nil {
		t.Logf("%s: SKIPPED the limit on the volume: %v", id, err)
	} else if n.isTmpfs {
		n.Launcher = append(n.Launcher, fmt.Sprint("TMPFS_BYTES=", n.volumeBytes), "unshare", "-m")
	} else {
		n.Launcher = append(n.Launcher, "IMAGE=image", "unshare", "-m")
	}
	n.Launcher = append(n.Launcher, "sh", "-c", launcher, "sh")
	t.Cleanup(n.Kill) // before its cgroup and its volume are removed
	return n
}

// createCgroup creates a memory cgroup below that of the test.
func (n *node) createCgroup(t *testing.T) (err error) {
	if *profileDir != "" {
		return errors.New("-profiles needs the node to survive its peak")
	}
	n.cgroup, err = kvdtest.NewMemoryCgroup(t, n.memoryBytes)
	return err
}

func (n *node) createVolume() error {
	cmd := exec.Command("sh", "-c", fmt.Sprintf("mkdir volume && truncate -s %d image && "+
		"mkfs.ext4 -q -m 0 image && unshare -m mount -o loop image volume", n.volumeBytes))
	if n.isTmpfs {
		cmd = exec.Command("sh", "-c", "mkdir volume && unshare -m mount -t tmpfs tmpfs volume")
	}
	cmd.Dir = n.dir
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%w: %s", err, out)
	}
	n.hasVolume = true
	return nil
}

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}

// usage is a sample of the resources that a node uses. A figure is 0 if it is not available.
type usage struct {
	rssBytes, peakRSSBytes int64
	fileBytes              int64 // the part of the RSS that the kernel can reclaim: mostly the executable
	diskBytes              int64
	descriptors            int64
}

func (n *node) usage() usage {
	proc := fmt.Sprint("/proc/", n.PID)
	u := usage{
		rssBytes:     numberIn(proc+"/status", "VmRSS:") << 10,
		peakRSSBytes: numberIn(proc+"/status", "VmHWM:") << 10,
		fileBytes:    numberIn(proc+"/status", "RssFile:") << 10,
	}
	open, _ := os.ReadDir(proc + "/fd")
	u.descriptors = int64(len(open))
	// The volume is visible only through the node's own working directory.
	_ = filepath.Walk(proc+"/cwd/volume/data", func(_ string, info os.FileInfo, err error) error {
		if err == nil {
			u.diskBytes += info.Sys().(*syscall.Stat_t).Blocks * 512
		}
		return nil
	})
	return u
}

// numberIn returns the number that follows label in a file, or 0.
func numberIn(file, label string) int64 {
	text, _ := os.ReadFile(file)
	return numberAfter(text, label)
}

func numberAfter(text []byte, label string) int64 {
	match := regexp.MustCompile(`(?m)^` + label + `\s*(\d+)`).FindSubmatch(text)
	if match == nil {
		return 0
	}
	number, _ := strconv.ParseInt(string(match[1]), 10, 64)
	return number
}
