// Package tier is what the engine and backups need of an object store: files that are written once,
// read in part, and deleted by their owner alone. There are no conditions and no renames, so
// every S3-compatible store will do, and so will a directory.
package tier

import (
	"context"
	"errors"
	"io"
	"iter"
	"time"
)

// What the methods of a [Store] fail with, by errors.Is. Every other error says that the request
// itself was wrong, such as one with a secret that the store does not accept.
var (
	// ErrNotFound means that the store answered, and has no such object.
	ErrNotFound = errors.New("tier: no such object")

	// ErrAway means that the store did not answer, or not in time: the same request may succeed
	// later. It says nothing about the object.
	ErrAway = errors.New("tier: the object store does not answer")

	// ErrArchived means that the object exists, but is in an archive storage class and cannot be
	// read until it has been restored with the tools of the store.
	ErrArchived = errors.New("tier: the object is archived")
)

// Store holds objects by name. All methods may be called concurrently.
//
// Names are paths with slashes, without a leading one. An object is written once and never
// changed: who writes takes a name that nobody has used, so no method needs a condition.
type Store interface {
	// Put stores size bytes of r as a new object. When it returns without an error, the object is
	// durable and whole. After an error there may be an object of any length.
	Put(ctx context.Context, name string, r io.ReaderAt, size int64) error

	// ReadAt fills p from off on, with one request. Bytes beyond the end of the object are an
	// error, io.ErrUnexpectedEOF.
	ReadAt(ctx context.Context, name string, p []byte, off int64) error

	// Size returns the size of an object in bytes.
	Size(ctx context.Context, name string) (int64, error)

	// List goes through the objects whose names begin with prefix, in the order of their names
	// if the store supports that. It ends after the first error. Some stores accept only a prefix
	// that is empty or ends with a slash.
	List(ctx context.Context, prefix string) iter.Seq2[Object, error]

	// Delete removes an object. One that does not exist is no error.
	Delete(ctx context.Context, name string) error

	// Close lets go of connections. Objects stay.
	Close() error
}

// Object is what a list says of an object.
type Object struct {
	Name    string
	Size    int64
	Written time.Time // by the clock of the store

	// Archived is set for an object in an archive storage class. It may be readable for the
	// moment, through a temporary copy. Not every store reports this in its listings.
	Archived bool
}
