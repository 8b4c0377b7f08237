// Package s3 implements [tier.Store] for S3-compatible object stores, such as Amazon S3, Google
// Cloud Storage with HMAC keys, MinIO, Ceph, Garage and versitygw. It is a separate package so that
// programs that embed the engine link an S3 client only if they need one. The package is not part
// of the stable API; applications open a store with [kvd/lsm/tier/tierurl].
//
//	keys, err := s3.Keys()
//	...
//	endpoint, err := s3.DefaultEndpoint()
//	...
//	store, err := s3.Open(s3.Options{Bucket: "backups", Endpoint: endpoint, Keys: keys})
//
// A [Store] is safe for concurrent use. Each object is uploaded in one request, so it appears
// atomically. The server verifies a checksum of the upload. Because some servers report success
// after storing different data, Put also reads back the size and the end of the object.
package s3

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"sync/atomic"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/s3utils"

	"kvd/lsm/tier"
)

const (
	// maxAttempts is how many times a request is sent, which takes a second or two in total.
	// Callers that can wait longer retry [tier.ErrAway] themselves.
	maxAttempts = 5

	tailBytes = 4 << 10 // bytes at the end of an upload that are read back
)

// Store is a [tier.Store] backed by an S3 bucket.
type Store struct {
	options  Options
	endpoint *url.URL
	put      minio.PutObjectOptions
	conns    transport
	prefix   string // empty, or ends with a slash
	where    string // bucket and host, for error messages

	client atomic.Pointer[client]
}

// client signs requests for one region.
type client struct {
	minio.Core
	isGuess bool // the region is Options.DefaultRegion, which the store may correct
}

var _ tier.Store = (*Store)(nil)

// Open returns a Store. It sends no request, so a missing bucket is reported only on first use.
func Open(o Options) (*Store, error) {
	conns, err := newTransport(o.CAFile)
	if err != nil {
		return nil, err
	}
	return open(o, conns)
}

func open(o Options, conns transport) (*Store, error) {
	at, err := o.endpoint()
	if err != nil {
		return nil, err
	}

	s := &Store{options: o, endpoint: at, conns: conns, prefix: strings.Trim(o.Prefix, "/"),
		where: "s3://" + o.Bucket + " at " + at.Host}
	if s.prefix != "" {
		s.prefix += "/"
	}

	s.put, err = o.putOptions()
	if err != nil {
		return nil, err
	}

	region := o.Region
	isGuess := false
	if region == "" && s3utils.GetRegionFromURL(*at) == "" { // otherwise minio-go uses the host's
		region = o.DefaultRegion
		isGuess = o.DefaultRegion != ""
	}
	return s, s.useRegion(region, isGuess)
}

// useRegion replaces the client with one for region. If region is empty, the new client asks the
// store for the bucket's region.
func (s *Store) useRegion(region string, isGuess bool) error {
	c, err := minio.New(s.endpoint.Host, &minio.Options{Creds: s.options.Keys,
		Secure: s.endpoint.Scheme == "https", Region: region, Transport: validating{s.conns},
		BucketLookup: addressings[s.options.Addressing], MaxRetries: maxAttempts})
	if err != nil {
		return err
	}
	// By default minio-go rewrites every Amazon host to its dual-stack name, which bypasses VPC
	// endpoints and host allow-lists.
	c.SetS3EnableDualstack(strings.Contains(s.endpoint.Host, ".dualstack."))
	s.client.Store(&client{minio.Core{Client: c}, isGuess})
	return nil
}

// do runs a request. If the store rejects a guessed region, do switches to the right one and runs
// the request again.
func (s *Store) do(request func(*client) error) error {
	c := s.client.Load()
	err := request(c)
	response, ok := errors.AsType[minio.ErrorResponse](err)
	if !ok || !c.isGuess || !isWrongRegion(response) {
		return err
	}
	if err := s.useRegion(response.Region, false); err != nil {
		return err
	}
	return request(s.client.Load())
}

// Put implements [tier.Store].
func (s *Store) Put(ctx context.Context, name string, r io.ReaderAt, size int64) error {
	o := s.put
	// Over plain HTTP, minio-go sends a signed empty body without Content-Length, which some
	// servers reject.
	o.DisableContentSha256 = size == 0
	err := s.do(func(c *client) error {
		_, err := c.Client.PutObject(ctx, s.options.Bucket, s.prefix+name,
			io.NewSectionReader(r, 0, size), size, o)
		return err
	})
	if err != nil {
		return s.translatePut(ctx, name, err)
	}
	return s.verifyUpload(ctx, name, r, size)
}

// verifyUpload reads back the size and the last tailBytes of an uploaded object, and compares them
// with the source.
func (s *Store) verifyUpload(ctx context.Context, name string, r io.ReaderAt, size int64) error {
	stored, err := s.Size(ctx, name)
	if err != nil {
		return err
	}
	if stored != size {
		return fmt.Errorf(
			"%s: upload verification failed: the store has %d bytes of %s, expected %d",
			s.where, stored, name, size)
	}

	sent := make([]byte, min(size, tailBytes))
	if n, err := r.ReadAt(sent, size-int64(len(sent))); n < len(sent) {
		return err
	}

	kept := make([]byte, len(sent))
	if err := s.ReadAt(ctx, name, kept, size-int64(len(kept))); err != nil {
		return err
	}
	if !bytes.Equal(sent, kept) {
		return fmt.Errorf("%s: upload verification failed: %s differs from the data sent",
			s.where, name)
	}
	return nil
}

// ReadAt implements [tier.Store].
func (s *Store) ReadAt(ctx context.Context, name string, p []byte, off int64) error {
	if len(p) == 0 {
		return nil
	}
	body, got, err := s.get(ctx, name, off, int64(len(p)))
	if err != nil {
		return err
	}
	defer body.Close()
	if end := off + int64(len(p)); got.total < end {
		return fmt.Errorf("%s: %s ends before byte %d: %w", s.where, name, end, io.ErrUnexpectedEOF)
	}
	if _, err := io.ReadFull(body, p); err != nil {
		return s.translate(ctx, name, err) // the response was truncated, not the object
	}
	return nil
}

// Size implements [tier.Store]. It reads the first byte of the object instead of sending HEAD,
// because a HEAD response has no body to explain an error.
func (s *Store) Size(ctx context.Context, name string) (int64, error) {
	body, got, err := s.get(ctx, name, 0, 1)
	if errors.Is(err, io.ErrUnexpectedEOF) {
		return 0, nil // the object is empty
	}
	if err != nil {
		return 0, err
	}
	// The connection is reused only if the body is read to its end. The limit is for a store that
	// ignores the range.
	_, _ = io.CopyN(io.Discard, body, 2)
	return got.total, body.Close()
}

// byteRange holds the start offset of a response and the total size of the object.
type byteRange struct{ from, total int64 }

// get requests size bytes of an object, starting at off. The caller must close the body.
func (s *Store) get(ctx context.Context, name string, off, size int64) (
	io.ReadCloser, byteRange, error) {
	var o minio.GetObjectOptions
	if err := o.SetRange(off, off+size-1); err != nil {
		return nil, byteRange{}, err
	}

	var body io.ReadCloser
	var info minio.ObjectInfo
	var header http.Header
	err := s.do(func(c *client) (err error) {
		body, info, header, err = c.GetObject(ctx, s.options.Bucket, s.prefix+name, o)
		return err
	})
	if err != nil {
		return nil, byteRange{}, s.translate(ctx, name, err)
	}

	got, ok := parseRange(header.Get("Content-Range"))
	if !ok && off == 0 && info.Size >= 0 { // the store sent the whole object
		got = byteRange{total: info.Size}
		ok = true
	}

	if !ok || got.from != off {
		_ = body.Close()
		return nil, byteRange{}, fmt.Errorf(
			"%s: the object store returned the wrong byte range of %s", s.where, name)
	}
	return body, got, nil
}

// parseRange parses a Content-Range header, such as "bytes 5-9/100".
func parseRange(s string) (p byteRange, ok bool) {
	s, ok = strings.CutPrefix(s, "bytes ")
	span, total, slash := strings.Cut(s, "/")
	from, _, dash := strings.Cut(span, "-")
	if !ok || !slash || !dash {
		return p, false
	}
	var err1, err2 error
	p.from, err1 = strconv.ParseInt(from, 10, 64)
	p.total, err2 = strconv.ParseInt(total, 10, 64)
	return p, err1 == nil && err2 == nil
}

// List implements [tier.Store].
func (s *Store) List(ctx context.Context, prefix string) iter.Seq2[tier.Object, error] {
	return func(yield func(tier.Object, error) bool) {
		o := minio.ListObjectsOptions{Prefix: s.prefix + prefix, Recursive: true}
		err := s.do(func(c *client) error {
			for info := range c.ListObjectsIter(ctx, s.options.Bucket, o) {
				if info.Err != nil {
					return info.Err
				}
				if !yield(tier.Object{Name: strings.TrimPrefix(info.Key, s.prefix), Size: info.Size,
					Written: info.LastModified, Archived: isArchive(info.StorageClass)}, nil) {
					return nil
				}
			}
			return ctx.Err() // minio-go ends a cancelled listing without an error
		})

		if err != nil {
			yield(tier.Object{}, s.translate(ctx, prefix, err))
		}
	}
}

// Delete implements [tier.Store].
func (s *Store) Delete(ctx context.Context, name string) error {
	err := s.do(func(c *client) error {
		return c.RemoveObject(ctx, s.options.Bucket, s.prefix+name, minio.RemoveObjectOptions{})
	})
	err = s.translate(ctx, name, err)
	if errors.Is(err, tier.ErrNotFound) {
		return nil
	}
	return err
}

// Close implements [tier.Store].
func (s *Store) Close() error {
	s.conns.CloseIdleConnections()
	return nil
}
