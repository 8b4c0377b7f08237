// Command steady compares kvd and Pebble in the steady state of a deep tree; see package
// kvd/bench/steady. Both engines run on a file system in memory, and only counts are reported.
// It prints the table "Steady state" of the benchmarks page, whose cells are kvd / Pebble.
package main

import (
	"cmp"
	"flag"
	"fmt"
	"log"
	"time"

	"kvd/bench/steady"
)

func main() {
	data := flag.Int("data", 128, "MiB of live data")
	scale := flag.Int("scale", 512, "divisor of all sizes of the engines")
	share := flag.Float64("share", 0.15, "part of the data that each phase writes")
	flag.Parse()
	fmt.Println("| workload | bytes written per byte | peak space | resting space | sorted runs |")
	fmt.Println("|---|---:|---:|---:|---:|")

	for _, workload := range steady.Workloads {
		if workload == "expiring" {
			continue // Pebble has no expiry
		}
		run := steady.Run{Workload: workload, Scale: *scale, DataBytes: *data << 20, Share: *share,
			Rest: time.Second}
		k := measure(run, steady.OpenKVD)
		p := measure(run, openPebble)
		fmt.Printf("| %s | %.1f / %.1f | %.2f / %.2f | %.2f / %.2f | %.1f / %.1f |\n", workload,
			k.Written, p.Written, k.PeakSpace, p.PeakSpace, k.RestingSpace, p.RestingSpace,
			k.Runs, p.Runs)
	}
}

type engine interface {
	steady.Engine
	Close() error
}

func measure[E engine](run steady.Run, open func(scale int) (E, error)) steady.Result {
	e, err := open(run.Scale)
	if err != nil {
		log.Fatal(err)
	}
	result, err := run.Measure(e)
	if err = cmp.Or(err, e.Close()); err != nil {
		log.Fatalf("%s: %v", run.Workload, err)
	}
	return result
}
