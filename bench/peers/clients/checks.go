// Package clients holds the code that the Go client checks share: reporting results, locating the
// nodes, and writing while a node is killed.
//
// The script named run in this directory starts the nodes and all checks, including those for
// clients in other languages.
package clients

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"
)

var isFailed bool

// Check prints the result of a check. On failure, it also prints the observed values.
func Check(name string, isGood bool, seen ...any) {
	if isGood {
		fmt.Println("ok  ", name)
		return
	}
	isFailed = true
	fmt.Println("FAIL", name, fmt.Sprint(seen...))
}

// Finish exits with status 1 if any check has failed.
func Finish() {
	if isFailed {
		os.Exit(1)
	}
}

// Cluster returns the addresses of the cluster's nodes.
func Cluster() []string { return strings.Split(os.Getenv("CLUSTER"), ",") }

// Release is the script that releases a lock.
const Release = `if redis.call("GET", KEYS[1]) == ARGV[1] then
	return redis.call("DEL", KEYS[1])
end
return 0`

// Keyspace is how a client reaches the commands that cover all keys.
type Keyspace struct {
	Set   func(k, v string) error
	Get   func(k string) (string, error)
	Scan  func() ([]string, error)
	Keys  func() ([]string, error)
	Size  func() (int64, error)
	Flush func() error
}

// Check verifies that SCAN, KEYS, DBSIZE and FLUSHDB cover every key exactly once.
func (k Keyspace) Check(name string) {
	want := make([]string, 300)
	err := k.Flush()
	for i := range want {
		want[i] = fmt.Sprintf("all:%03d", i)
		err = errors.Join(err, k.Set(want[i], "v"))
	}

	for command, list := range map[string]func() ([]string, error){"SCAN": k.Scan, "KEYS": k.Keys} {
		got, listErr := list()
		slices.Sort(got)
		Check(name+", "+command, slices.Equal(got, want), len(got), err, listErr)
	}

	size, err := k.Size()
	Check(name+", DBSIZE", size == int64(len(want)), size, err)
	err = k.Flush()
	isLeft := slices.ContainsFunc(want, func(key string) bool {
		v, _ := k.Get(key)
		return v != ""
	})
	Check(name+", FLUSHDB", err == nil && !isLeft, err)
}

// Dies writes keys, kills the last node of the cluster in the middle of that, and then reads back
// every acknowledged write. The script passes the process IDs of the nodes in $PIDS.
func Dies(set func(k, v string) error, get func(k string) (string, error)) {
	DiesAt(Cluster()[len(Cluster())-1], set, get)
}

// DiesAt is Dies for the node with the Redis address addr.
func DiesAt(addr string, set func(k, v string) error, get func(k string) (string, error)) {
	pids := strings.Split(os.Getenv("PIDS"), ",")
	victim, err := strconv.Atoi(pids[slices.Index(Cluster(), addr)])
	if err != nil {
		Check("there is a node to kill", false, err)
		return
	}

	const before, after = 200, 500
	var kept []string
	late := 0 // writes that were acknowledged after the kill
	end := time.Now().Add(30 * time.Second)
	for i := 0; late < after && time.Now().Before(end); i++ {
		if i == before {
			Check("a node is killed", syscall.Kill(victim, syscall.SIGKILL) == nil)
		}
		k := "d:" + strconv.Itoa(i)
		if set(k, k) != nil {
			time.Sleep(50 * time.Millisecond)
			continue
		}
		kept = append(kept, k)
		if i > before {
			late++
		}
	}

	Check("goes on when a node dies", late == after, late)
	lost := 0
	for _, k := range kept {
		if v, err := get(k); err != nil || v != k {
			lost++
		}
	}
	Check("nothing is lost", lost == 0, lost)
}
