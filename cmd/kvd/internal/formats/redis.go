package formats

import (
	"bytes"
	"errors"
	"fmt"
	"strings"
	"time"
	"unicode/utf8"

	"kvd/cmd/kvd/internal/display"
	"kvd/cmd/kvd/internal/jsonform"
	"kvd/cmd/kvd/internal/redis"
	"kvd/cmd/kvd/internal/redis/resp"
)

// redisReader reads Redis commands in the syntax of redis-cli. It accepts SET, SETEX and PSETEX.
type redisReader struct{ lines *lineReader }

func (r *redisReader) next() (Pair, error) {
	line, err := r.lines.next()
	if err != nil {
		return Pair{}, err
	}
	it, err := parseSet(line, time.Now())
	it.Line = r.lines.number
	if err != nil {
		return Pair{}, &pairError{line: it.Line, reason: err.Error()}
	}
	return it, nil
}

const (
	// maxWords is above the five words of the longest command, so that an error can show others.
	maxWords = 16
	// maxCommandBytes is above what an error shows of the name of a command.
	maxCommandBytes = 100
)

// firstWords cuts a long line after maxWords words, because each takes many times the memory of its
// text. It only finds the spaces outside of quotes, and leaves all else to resp.SplitWords.
func firstWords(line []byte) []byte {
	if len(line) <= windowBytes {
		return line
	}

	words := 0
	var quote byte // the one that is open, or 0
	for i := 0; i < len(line)-1; i++ {
		switch b := line[i]; {
		case b == '\\' && (quote == '"' || (quote == '\'' && line[i+1] == quote)):
			i++ // the character that is escaped
		case quote != 0 && b == quote:
			quote = 0
		case quote != 0: // spaces and other quotes are text here
		case b == '"' || b == '\'':
			quote = b
		case !isASCIISpace(b) || isASCIISpace(line[i+1]): // no word begins at the next byte
		case words == maxWords-1:
			return line[:i]
		default:
			words++
		}
	}
	return line
}

// parseSet returns the pair that the command in line would write at the time now.
func parseSet(line []byte, now time.Time) (it Pair, err error) {
	if !utf8.Valid(line) {
		return it, errors.New(jsonform.NotText + `; write binary data as "\xff"`)
	}

	words, err := resp.SplitWords(firstWords(line))
	if err != nil {
		return it, err
	}

	command := strings.ToUpper(string(words[0][:min(len(words[0]), maxCommandBytes)]))
	option, hasTime := map[string]string{"SETEX": "EX", "PSETEX": "PX"}[command]
	switch {
	case command != "SET" && !hasTime:
		return it, fmt.Errorf("unsupported command %s; only SET, SETEX and PSETEX are imported",
			display.Abbreviate([]byte(command)))
	case hasTime && len(words) != 4:
		return it, fmt.Errorf("%s requires a key, a TTL and a value", command)
	case hasTime:
		end, ok := redis.EndOf([]byte(option), words[2], now.UnixMilli())
		if !ok {
			return it, fmt.Errorf("%s has the invalid TTL %s; it must be a positive integer",
				command, display.Abbreviate(words[2]))
		}
		return Pair{Key: words[1], Value: words[3], Expires: time.UnixMilli(end)}, nil
	case len(words) < 3:
		return it, errors.New("SET requires a key and a value")
	}

	it.Key, it.Value = words[1], words[2]
	switch options := words[3:]; len(options) {
	case 0:
		return it, nil
	case 2:
		if end, ok := redis.EndOf(options[0], options[1], now.UnixMilli()); ok {
			it.Expires = time.UnixMilli(end)
			return it, nil
		}
	}

	behind := display.Abbreviate(bytes.Join(words[3:], []byte(" ")))
	return it, fmt.Errorf("unexpected %s after the value; only EX, PX, EXAT or PXAT with a "+
		"positive integer may follow, and a value with spaces must be quoted", behind)
}
