package bench

import (
	"cmp"
	"os"
	"runtime"
	"runtime/debug"
	"strconv"
	"strings"

	"kvd/lsm/procs"
)

// Machine describes the hardware and the build that produced a report.
type Machine struct {
	CPU         string `json:"cpu"`
	Cores       int    `json:"cores"`
	MaxProcs    int    `json:"gomaxprocs"`
	MemoryBytes int64  `json:"memory_bytes,omitempty"`
	OS          string `json:"os"`
	Kernel      string `json:"kernel,omitempty"`
	Governor    string `json:"governor,omitempty"`
	Go          string `json:"go"`
	Arch        string `json:"arch"`
	Commit      string `json:"commit,omitempty"` // of this program; ends in + for a modified tree
	Race        bool   `json:"race,omitempty"`   // built with the race detector
}

// ReadMachine describes the current machine and program. Fields that cannot be determined are
// empty.
func ReadMachine() Machine {
	m := Machine{
		CPU:      cpuModel(readLine("/proc/cpuinfo", "model name")),
		Cores:    runtime.NumCPU(),
		MaxProcs: procs.All(),
		OS:       runtime.GOOS,
		Kernel:   readLine("/proc/sys/kernel/osrelease", ""),
		Governor: readLine("/sys/devices/system/cpu/cpu0/cpufreq/scaling_governor", ""),
		Go:       runtime.Version(),
		Arch:     runtime.GOARCH,
	}

	kb, _, _ := strings.Cut(readLine("/proc/meminfo", "MemTotal"), " ")
	if n, err := strconv.ParseInt(kb, 10, 64); err == nil {
		m.MemoryBytes = n << 10
	}
	if info, ok := debug.ReadBuildInfo(); ok {
		m.addBuild(info.Settings)
	}
	return m
}

func (m *Machine) addBuild(settings []debug.BuildSetting) {
	changed := false
	for _, s := range settings {
		switch s.Key {
		case "vcs.revision":
			m.Commit = s.Value[:min(12, len(s.Value))]
		case "vcs.modified":
			changed = s.Value == "true"
		case "-race":
			m.Race = s.Value == "true"
		case "GOAMD64", "GOARM64":
			m.Arch += " " + s.Value
		}
	}

	if changed && m.Commit != "" {
		m.Commit += "+"
	}
}

// readLine returns the value after "field:" in a /proc or /sys file, or the first line if field is
// empty. It returns "" if the file or the field is missing.
func readLine(name, field string) string {
	text, err := os.ReadFile(name)
	if err != nil {
		return ""
	}
	for line := range strings.Lines(string(text)) {
		if field == "" {
			return strings.TrimSpace(line)
		}
		key, value, ok := strings.Cut(line, ":")
		if ok && strings.TrimSpace(key) == field {
			return strings.TrimSpace(value)
		}
	}
	return ""
}

func cpuModel(name string) string {
	return cmp.Or(name, "unknown CPU")
}
