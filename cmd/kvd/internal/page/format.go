package page

import (
	"fmt"
	"math"
	"strconv"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
)

// Numbers are formatted with three significant digits, so that their width stays stable as they
// change.

// scaled formats v with the unit that brings it into the range 1 to 999.
func scaled(v float64, units []string) string {
	i := 0
	for v >= 999.5 && i < len(units)-1 {
		v /= 1000
		i++
	}
	fraction := 0
	if i > 0 && v < 99.95 {
		fraction = 1
		if v < 9.995 {
			fraction = 2
		}
	}
	return strconv.FormatFloat(v, 'f', fraction, 64) + "\u00a0" + units[i]
}

// round removes trailing zeros from a formatted number, for axis labels, which do not change.
func round(text string) string {
	number, unit, _ := strings.Cut(text, "\u00a0")
	if strings.Contains(number, ".") {
		number = strings.TrimRight(strings.TrimRight(number, "0"), ".")
	}
	return number + "\u00a0" + unit
}

// count formats a count or a rate.
func count(v float64) string {
	if v > 0 && v < 9.995 && v != math.Trunc(v) {
		return strconv.FormatFloat(v, 'f', 1, 64)
	}
	if v < 99_999.5 { // a unit would not make it shorter
		return humanize.Comma(int64(math.Round(v)))
	}
	return scaled(v, []string{"", "k", "M", "G", "T"})
}

func size(bytes float64) string {
	return scaled(math.Round(bytes), []string{"B", "kB", "MB", "GB", "TB", "PB"})
}

// span formats a duration: 1.25 ms, 12 s, 3 min, 5 h, 12 days.
func span(d time.Duration) string {
	switch {
	case d < 10*time.Second:
		return scaled(max(float64(d)/1000, 0), []string{"µs", "ms", "s"})
	case d < 100*time.Second:
		return fmt.Sprintf("%.0f\u00a0s", d.Seconds())
	case d < 100*time.Minute:
		return fmt.Sprintf("%.0f\u00a0min", d.Minutes())
	case d < 48*time.Hour:
		return fmt.Sprintf("%.0f\u00a0h", d.Hours())
	}
	return fmt.Sprintf("%.0f\u00a0days", d.Hours()/24)
}

// period formats a length of the time axis: 45 s, 2.5 min, 30 min.
func period(d time.Duration) string {
	switch {
	case d.Round(time.Second) < time.Minute:
		return fmt.Sprintf("%.0f\u00a0s", d.Seconds())
	case d < 10*time.Minute:
		return round(fmt.Sprintf("%.1f\u00a0min", d.Minutes()))
	}
	return fmt.Sprintf("%.0f\u00a0min", d.Minutes())
}

// counted formats a number with its noun: 1 key, 2 keys.
func counted(n uint64, noun string) string {
	if n != 1 {
		noun += "s"
	}
	return count(float64(n)) + " " + noun
}

// share formats part as a percentage of whole.
func share(part, whole float64) string {
	if whole <= 0 {
		return "0%"
	}
	return strconv.FormatFloat(100*part/whole, 'f', 0, 64) + "%"
}
