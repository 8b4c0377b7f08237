package wire

import (
	"bytes"
	"encoding/json"
	"encoding/json/jsontext"
	"errors"
	"fmt"

	"kvd/replication/access"
)

// UsersRequest is a [KindUsers] request. It is encoded as the kind, followed by JSON. At most one
// of Change, List and Name is set. With none of them, the request asks who the caller is, and needs
// no administrator.
type UsersRequest struct {
	Change *access.Change `json:"change,omitempty"`
	List   bool           `json:"list,omitempty"`  // return a page of users
	After  string         `json:"after,omitempty"` // list: the Next of the previous page
	Name   string         `json:"name,omitempty"`  // return this user, if it exists
}

// UsersResponse is the JSON response to a [KindUsers] request. It never contains token hashes.
type UsersResponse struct {
	Enabled bool   `json:"enabled"` // requests need a user
	Version uint64 `json:"version"` // of the policy; it increases with every change
	// Count and Admins are the numbers of users and administrators. Only administrators get them.
	Count  int `json:"count,omitempty"`
	Admins int `json:"admins,omitempty"`

	Caller *access.Identity `json:"caller,omitempty"` // if the request asked for it
	Users  []access.User    `json:"users,omitempty"`  // by name
	Next   string           `json:"next,omitempty"`   // list: set if more users follow
	// Pending lists the members that had not confirmed a change when the node responded. Each
	// applies the change as soon as it reaches another member.
	Pending []string `json:"pending,omitempty"`
}

// NewUsersResponse returns a response with the summary of p.
func NewUsersResponse(p *access.Policy) UsersResponse {
	return UsersResponse{Enabled: p.Enabled(), Version: p.Version(), Count: p.Len(),
		Admins: p.Admins()}
}

// NeedsAdmin reports whether only an administrator may make the request.
func (r *UsersRequest) NeedsAdmin() bool { return r.Change != nil || r.List || r.Name != "" }

// AppendTo appends the encoded request to dst.
func (r *UsersRequest) AppendTo(dst []byte) []byte {
	return appendJSON(append(dst, byte(KindUsers)), r)
}

// AppendTo appends the encoded response, with its status, to dst.
func (r *UsersResponse) AppendTo(dst []byte) []byte {
	return appendJSON(append(dst, byte(StatusOK)), r)
}

func appendJSON(dst []byte, v any) []byte {
	text, err := json.Marshal(v)
	if err != nil {
		panic(err) // all fields can be encoded
	}
	return append(dst, text...)
}

// DecodeUsersRequest decodes a [KindUsers] request. It rejects unknown fields, because ignoring a
// restriction that a newer client has sent would grant too much.
func DecodeUsersRequest(msg []byte) (r UsersRequest, err error) {
	fail := func(reason string) (UsersRequest, error) {
		return UsersRequest{}, &MessageError{Kind: KindUsers, Reason: reason}
	}
	if len(msg) == 0 || Kind(msg[0]) != KindUsers {
		return fail("wrong kind")
	}

	// Each element costs far more memory than its shortest encoding, so count them first.
	if bytes.Count(msg, []byte(",")) > maxUsersElements {
		return fail(fmt.Sprintf("more than %d fields and list elements; split the change",
			maxUsersElements))
	}
	if hasLongList(msg[1:], access.MaxUsers) {
		return fail(fmt.Sprintf("a list is longer than the limit of %d users", access.MaxUsers))
	}

	d := json.NewDecoder(bytes.NewReader(msg[1:]))
	d.DisallowUnknownFields()
	if err := d.Decode(&r); err != nil {
		reason := err.Error()
		return fail(reason[:min(len(reason), 200)])
	}

	switch {
	case d.InputOffset() != int64(len(msg)-1):
		return fail("trailing bytes")
	case r.Change != nil && r.List, r.Name != "" && (r.Change != nil || r.List),
		r.After != "" && !r.List:
		return fail("conflicting fields")
	}
	return r, nil
}

// maxUsersElements bounds the fields and list elements of a UsersRequest.
const maxUsersElements = 400_000

// hasLongList reports whether a JSON text has an array of more than limit elements. It ignores what
// follows a syntax error.
func hasLongList(text []byte, limit int64) bool {
	d := jsontext.NewDecoder(bytes.NewBuffer(text), json.DefaultOptionsV1())
	for {
		if _, err := d.ReadToken(); err != nil {
			return false
		}
		if kind, length := d.StackIndex(d.StackDepth()); kind == '[' && length > limit {
			return true
		}
	}
}

// AppendUsersError appends the response that reports err for a [KindUsers] request.
func AppendUsersError(dst []byte, err error) []byte {
	if _, isRefused := errors.AsType[*access.ChangeError](err); isRefused {
		return AppendText(dst, StatusBadRequest, err)
	}
	return AppendOpError(dst, err)
}
