package cli

import (
	"fmt"
	"io"
	"sync/atomic"
	"time"

	"github.com/schollz/progressbar/v3"

	"kvd/cmd/kvd/internal/display"
)

// Progress reports the progress of a long command on stderr: as a bar on a terminal, otherwise as a
// line every few seconds. Its Add methods may be called concurrently.
type Progress struct {
	bar   *progressbar.ProgressBar // nil without a terminal
	items atomic.Int64
	bytes atomic.Int64  // or keys, if those are counted
	keys  int64         // the total, if keys are counted instead of bytes
	quit  chan struct{} // closed to stop the goroutine that prints lines
	ended chan struct{} // closed when that goroutine has returned
}

// ProgressInterval is the time between two lines of progress.
const ProgressInterval = 5 * time.Second

// StartProgress starts a progress display. total is the expected number of bytes, or -1 if unknown.
func (env *Env) StartProgress(doing string, total int64) *Progress {
	return env.show(doing, total, &Progress{})
}

// StartCounting is like StartProgress for work that is counted with AddKeys.
func (env *Env) StartCounting(doing string, keys int64) *Progress {
	return env.show(doing, keys, &Progress{keys: keys})
}

func (env *Env) show(doing string, total int64, g *Progress) *Progress {
	g.quit = make(chan struct{})
	g.ended = make(chan struct{})
	if IsTerminal(env.Stderr) {
		close(g.ended)
		g.bar = progressbar.NewOptions64(total,
			progressbar.OptionSetWriter(RawTerminal(env.Stderr)),
			progressbar.OptionSetDescription(doing),
			progressbar.OptionShowBytes(g.keys == 0),
			progressbar.OptionThrottle(100*time.Millisecond),
			progressbar.OptionClearOnFinish(),
		)
		return g
	}
	go g.lines(env.Stderr, doing)
	return g
}

// Add records one pair of the given size.
func (g *Progress) Add(bytes int) {
	g.items.Add(1)
	g.AddBytes(int64(bytes))
}

// AddBytes records progress without counting a pair.
func (g *Progress) AddBytes(bytes int64) {
	g.bytes.Add(bytes)
	if g.bar != nil {
		_ = g.bar.Add64(bytes) // a closed terminal must not fail the command
	}
}

// AddKeys records n keys on a Progress from StartCounting.
func (g *Progress) AddKeys(n int64) { g.AddBytes(n) }

// lines prints a line of progress every ProgressInterval until Stop is called.
func (g *Progress) lines(w io.Writer, doing string) {
	defer close(g.ended)
	start := time.Now()
	tick := time.NewTicker(ProgressInterval)
	defer tick.Stop()

	for {
		select {
		case <-tick.C:
			n := g.bytes.Load()
			pairs := ""
			if g.keys > 0 {
				fmt.Fprintf(w, "%s: %s of %s keys\n", doing, display.Count(n),
					display.Count(g.keys))
				continue
			}
			if items := g.items.Load(); items > 0 {
				pairs = fmt.Sprintf("%d pairs, ", items)
			}
			fmt.Fprintf(w, "%s: %s%s, %s\n", doing, pairs, display.Bytes(n),
				display.Rate(n, time.Since(start)))

		case <-g.quit:
			return
		}
	}
}

// Stop ends the display.
func (g *Progress) Stop() {
	if g.bar != nil {
		_ = g.bar.Finish()
		return
	}
	close(g.quit)
	<-g.ended
}
