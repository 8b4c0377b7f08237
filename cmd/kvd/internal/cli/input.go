package cli

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"strings"
	"sync"
)

// input is a reader whose Read returns when ctx is canceled, so that a command can be interrupted
// while it waits for input. It does not read from the stream before the first Read.
type input struct {
	ctx   context.Context
	from  io.Reader
	begin sync.Once
	pipe  *io.PipeReader
}

func (i *input) Read(b []byte) (int, error) {
	i.begin.Do(func() {
		r, w := io.Pipe()
		i.pipe = r
		context.AfterFunc(i.ctx, func() { _ = w.CloseWithError(i.ctx.Err()) })
		go func() {
			_, err := io.Copy(w, i.from)
			_ = w.CloseWithError(err) // nil becomes io.EOF
		}()
	})
	return i.pipe.Read(b)
}

// OpenInput opens a file for reading. For a pipe or a device, whose reads can block, Read returns
// when ctx is canceled.
func OpenInput(ctx context.Context, name string) (io.ReadCloser, error) {
	info, err := os.Stat(name)
	if err != nil || info.Mode()&(fs.ModeNamedPipe|fs.ModeCharDevice) == 0 {
		return os.Open(name)
	}
	return io.NopCloser(&input{ctx: ctx, from: &lazyFile{name: name}}), nil
}

// lazyFile opens its file on the first Read, because opening a pipe blocks until it has a writer.
type lazyFile struct {
	name string
	file *os.File
}

func (l *lazyFile) Read(b []byte) (n int, err error) {
	if l.file == nil {
		l.file, err = os.Open(l.name)
		if err != nil {
			return 0, err
		}
	}
	return l.file.Read(b)
}

// NewInput returns a reader of from whose Read returns when ctx is canceled.
func NewInput(ctx context.Context, from io.Reader) io.Reader { return &input{ctx: ctx, from: from} }

// PipeModes are the file types of a pipeline. Some shells use sockets for it.
const PipeModes = fs.ModeNamedPipe | fs.ModeSocket

// IsPipe reports whether a standard stream is part of a pipeline.
func IsPipe(stream any) bool {
	switch stream := stream.(type) {
	case *input:
		return IsPipe(stream.from)
	case *os.File:
		info, err := stream.Stat()
		return err == nil && info.Mode()&PipeModes != 0
	}
	return false
}

// Confirm asks the user for confirmation. It fails if the user declines or there is no terminal.
func (env *Env) Confirm() error {
	in, ok := env.Stdin.(*input)
	if !ok || !IsTerminal(in.from) || !IsTerminal(env.Stderr) {
		return &UsageError{Err: errNotConfirmed,
			Hint: "cannot ask for confirmation without a terminal; add --yes"}
	}
	fmt.Fprint(env.Stderr, "Proceed? [y/N] ")
	input, err := bufio.NewReader(env.Stdin).ReadString('\n')
	if err != nil && err != io.EOF {
		return err
	}
	switch strings.ToLower(strings.TrimSpace(input)) {
	case "y", "yes":
		return nil
	}
	return errNotConfirmed
}

var errNotConfirmed = errors.New("nothing was changed")
