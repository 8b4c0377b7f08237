package main

import (
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"
)

// server is a server process that listens on a loopback port.
type server struct {
	cmd  *exec.Cmd
	log  string
	addr string
}

// startServer starts a program and redirects its output to a log file in temp.
func startServer(temp, name, addr, path string, args ...string) (*server, error) {
	log := filepath.Join(temp, name+".log")
	f, err := os.Create(log)
	if err != nil {
		return nil, err
	}
	defer f.Close() // the child has its own descriptor
	cmd := exec.Command(path, args...)
	cmd.Stdout, cmd.Stderr = f, f
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	return &server{cmd, log, addr}, nil
}

// stop kills the server. Its data is no longer needed, so there is no clean shutdown.
func (s *server) stop() {
	_ = s.cmd.Process.Kill()
	_ = s.cmd.Wait()
}

// failed adds the last line of the server's log to err, which is often only a connection failure.
func (s *server) failed(err error) error {
	text, _ := os.ReadFile(s.log)
	lines := strings.Split(strings.TrimSpace(string(text)), "\n")
	return fmt.Errorf("%w; last server output: %s", err, lines[len(lines)-1])
}

func (s *server) port() string {
	_, port, _ := net.SplitHostPort(s.addr)
	return port
}

func (s *server) cpu() (time.Duration, error) { return processCPU(s.cmd.Process.Pid) }

// processCPU returns the user and system time of all threads of a process.
func processCPU(pid int) (time.Duration, error) {
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		return 0, err
	}
	return parseStat(string(stat))
}

// parseStat sums fields 14 and 15 of /proc/PID/stat. Linux reports them in ticks of 10 ms on every
// machine. Fields are counted from the last closing parenthesis, because the program name before it
// may contain any character.
func parseStat(stat string) (time.Duration, error) {
	const before, tick = 11, 10 * time.Millisecond // fields 3 to 13
	fields := strings.Fields(stat[strings.LastIndexByte(stat, ')')+1:])
	if len(fields) < before+2 {
		return 0, errors.New("no processor time in /proc/PID/stat")
	}
	user, err1 := strconv.Atoi(fields[before])
	system, err2 := strconv.Atoi(fields[before+1])
	return time.Duration(user+system) * tick, errors.Join(err1, err2)
}

// ownCPU returns the user and system time of this process.
func ownCPU() (time.Duration, error) {
	var u syscall.Rusage
	err := syscall.Getrusage(syscall.RUSAGE_SELF, &u)
	return time.Duration(u.Utime.Nano() + u.Stime.Nano()), err
}

// freeAddr returns a loopback address that is currently unused.
func freeAddr(network string) (string, error) {
	if network == "udp" {
		c, err := net.ListenPacket("udp", "127.0.0.1:0")
		if err != nil {
			return "", err
		}
		return c.LocalAddr().String(), c.Close()
	}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return "", err
	}
	return l.Addr().String(), l.Close()
}
