package page

import (
	"fmt"
	"math"
	"strings"
	"time"
)

// chart plots the recorded history, which is at most an hour long. The page stretches the picture
// to the available width, so the labels are outside it, evenly spaced.
type chart struct {
	Window string    // length of the time axis
	Labels []string  // labels of the value axis, from the top
	Rules  []float64 // heights of the lines behind the curves
	Curves []curve
}

// curve is an SVG path. Its CSS class selects the color.
type curve struct{ Class, Path string }

// The size of the viewBox in page.html.
const (
	chartWidth  = 360.0
	chartHeight = 100.0
)

// window returns the time that points cover. Each point covers the Tick before it.
func window(points []point) time.Duration {
	if len(points) == 0 {
		return Tick
	}
	return points[len(points)-1].at.Sub(points[0].at) + Tick
}

// newChart returns an empty chart whose time axis spans the window of points.
func newChart(points []point) *chart {
	return &chart{Window: period(window(points))}
}

// label sets the labels of the value axis, and adds a horizontal line for each.
func (c *chart) label(labels ...string) {
	c.Labels = labels
	for i := range labels {
		c.Rules = append(c.Rules, chartHeight*float64(i)/float64(len(labels)-1))
	}
}

// draw adds a curve through the points. The function height returns a value from 0 for the bottom
// to 1 for the top, or a negative value to leave a gap.
func (c *chart) draw(class string, points []point, height func(*point) float64) {
	var path strings.Builder
	verb := "M" // the SVG command: M starts a new line, and L continues it
	for i := range points {
		h := height(&points[i])
		if h < 0 {
			verb = "M"
			continue
		}
		y := chartHeight * (1 - min(h, 1))
		if verb == "M" { // start where the point's interval starts, so that a single point shows
			fmt.Fprintf(&path, "M%.1f %.1f", across(points, points[i].at.Add(-Tick)), y)
		}
		fmt.Fprintf(&path, "L%.1f %.1f", across(points, points[i].at), y)
		verb = "L"
	}
	c.Curves = append(c.Curves, curve{class, path.String()})
}

// across returns the x coordinate of a time within the window of points.
func across(points []point, at time.Time) float64 {
	ago := points[len(points)-1].at.Sub(at)
	return chartWidth * (1 - ago.Seconds()/window(points).Seconds())
}

// fill adds the area below the last curve, which has no breaks.
func (c *chart) fill(class string, points []point) {
	if len(points) > 0 {
		line := c.Curves[len(c.Curves)-1].Path
		path := fmt.Sprintf("%sL%.1f %gL0 %[3]gZ", line, chartWidth, chartHeight)
		c.Curves = append(c.Curves, curve{class, path})
	}
}

// rateChart plots requests and failures per second.
func rateChart(points []point) *chart {
	const minRate = 10.0 // keeps the curve of an almost idle node flat
	maxRate := minRate
	for _, p := range points {
		maxRate = max(maxRate, p.rate)
	}

	top := roundUp(maxRate)
	c := newChart(points)
	c.label(count(top)+"/s", count(top/2)+"/s", "0")
	c.draw("rate", points, func(p *point) float64 { return p.rate / top })
	c.fill("below", points)
	c.draw("failures", points, func(p *point) float64 {
		if p.failures == 0 {
			return -1
		}
		return max(p.failures/top, 0.02) // keep a single failure visible
	})
	return c
}

// roundUp returns the smallest round number that is at least v and whose half is also round.
func roundUp(v float64) float64 {
	unit := math.Pow(10, math.Floor(math.Log10(v)))
	for _, n := range []float64{1, 2, 4, 6, 8} {
		if n*unit >= v {
			return n * unit
		}
	}
	return 10 * unit
}

// timeChart plots the p50 and p99 latencies on a logarithmic axis.
func timeChart(points []point) *chart {
	low, high := math.Inf(1), math.Inf(-1) // the ends of the axis, as powers of ten in nanoseconds
	for _, p := range points {
		if p.p99 > 0 {
			low = min(low, math.Floor(math.Log10(float64(p.p50))))
			high = max(high, math.Ceil(math.Log10(float64(p.p99))))
		}
	}

	if low > high {
		low, high = 5, 7 // 0.1 to 10 ms
	}

	high = max(high, low+1)
	c := newChart(points)
	var labels []string
	for n := high; n >= low; n-- {
		// span formats a duration, and round removes its trailing zeros; see format.go.
		labels = append(labels, round(span(time.Duration(math.Pow(10, n)))))
	}

	c.label(labels...)
	for _, line := range []struct {
		class string
		of    func(*point) time.Duration
	}{
		{"tail", func(p *point) time.Duration { return p.p99 }},
		{"half", func(p *point) time.Duration { return p.p50 }},
	} {
		c.draw(line.class, points, func(p *point) float64 {
			if p.p99 == 0 {
				return -1
			}
			return (math.Log10(float64(line.of(p))) - low) / (high - low)
		})
	}

	return c
}
