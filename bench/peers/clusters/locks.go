package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"kvd/bench/peers/clusters/driver"
	"kvd/bench/peers/clusters/lockshare"
)

// lockInstances lists the locks of which a node has several that the uniformly distributed keys of
// the workload use equally. All instances of any other lock count as one, which overstates the
// share of a lock that exists once per connection.
var lockInstances = map[string]float64{
	"replication.shard.mu":      16,
	"replication.callStripe.mu": 16,
	"replica.partition.mu":      1024,
	"replication.partition.mu":  1024, // its name in ac710e0
}

// measureLocks profiles the nodes under load, and reports the share of their CPU time under the
// busiest lock. The inverse of that share limits the number of cores that a node can use.
func measureLocks(ctx context.Context, t *turn) error {
	return t.withCluster(ctx, layout{nodes: t.nodes[0]}, func(c *cluster) error {
		if err := t.loadKeys(c, false); err != nil {
			return err
		}
		for _, name := range t.requests {
			request := requestTypes[name]
			job := driver.Job{Workload: request.workload, ReadOne: request.readOne,
				Keys: uint64(t.keys)}
			if name == "cas" {
				job.Keys = min(job.Keys, conditionalKeys)
			}
			for _, job.Callers = range t.callers {
				what := fmt.Sprintf("%s, callers: %d", request.title, job.Callers)
				samples, err := t.profile(c, job)
				if err == nil {
					err = t.recordLocks(ctx, what, samples)
				}
				if err != nil {
					return fmt.Errorf("%s: %w", what, err)
				}
			}
		}
		return nil
	})
}

// profile runs a job, and returns the CPU samples of all nodes.
func (t *turn) profile(c *cluster, job driver.Job) ([]lockshare.Sample, error) {
	if err := t.warmUp(c, job); err != nil {
		return nil, err
	}
	job.Duration = max(t.window.Round(time.Second), time.Second)
	args := []string{"tool", "pprof", "-traces", "-lines", "-symbolize=none"}
	errs := make([]error, 1+len(c.nodes))
	var wg sync.WaitGroup
	for i, x := range c.nodes {
		path := filepath.Join(c.dir, x.id+".pprof")
		args = append(args, path)
		url := fmt.Sprintf("http://%s/debug/pprof/profile?seconds=%.0f", x.admin,
			job.Duration.Seconds())
		wg.Go(func() { errs[1+i] = download(c.ctx, url, path) })
	}
	errs[0] = runWithoutErrors(c, job)
	wg.Wait()
	if err := errors.Join(errs...); err != nil {
		return nil, err
	}
	traces, err := output(c.ctx, "", "go", args...)
	if err != nil {
		return nil, err
	}
	return lockshare.ParseTraces(strings.NewReader(traces))
}

func download(ctx context.Context, url, path string) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return err
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if err != nil || resp.StatusCode != http.StatusOK {
		return errors.Join(fmt.Errorf("GET %s: %s", url, resp.Status), err)
	}
	return os.WriteFile(path, body, 0o644)
}

// recordLocks covers the locks of kvd and of the modules that it imports, but not those of the Go
// runtime and the standard library.
func (t *turn) recordLocks(ctx context.Context, what string, samples []lockshare.Sample) error {
	modules, err := output(ctx, t.build.tree, "go", "env", "GOMODCACHE")
	if err != nil {
		return err
	}
	shares := lockshare.Shares(samples, func(file string) string {
		if rest, ok := strings.CutPrefix(file, "kvd/"); ok {
			return filepath.Join(t.build.tree, rest)
		}
		if strings.Contains(file, "@") {
			return filepath.Join(modules, file)
		}
		return ""
	})
	if len(shares) == 0 {
		return errors.New("no sample is under a lock; the profile does not match the source")
	}
	each := func(name string) float64 { return 100 * shares[name] / max(lockInstances[name], 1) }
	names := slices.SortedFunc(maps.Keys(shares), func(a, b string) int {
		return cmp.Compare(each(b), each(a))
	})
	for _, name := range names[:min(len(names), 8)] {
		t.logf("    %5.2f %% under %s (all instances: %.1f %%)", each(name), name, 100*shares[name])
	}
	t.record(what, figure{"% of CPU under the busiest lock", each(names[0])},
		figure{"% of CPU in the syncer goroutine", 100 * shareOf(samples, "(*syncer).loop")})
	return nil
}

// shareOf returns the fraction of the CPU time in a function and its callees.
func shareOf(samples []lockshare.Sample, function string) float64 {
	var in, all time.Duration
	for _, s := range samples {
		all += s.Time
		if slices.ContainsFunc(s.Stack, func(f lockshare.Frame) bool {
			return strings.HasSuffix(f.Function, function)
		}) {
			in += s.Time
		}
	}
	return float64(in) / float64(all)
}
