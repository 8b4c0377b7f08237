package access

import "context"

type userKey struct{}

// WithUser returns a context for a request of the named user. It is for state that a node keeps for
// one user. It grants no rights.
func WithUser(ctx context.Context, name string) context.Context {
	return context.WithValue(ctx, userKey{}, name)
}

// UserOf returns the name that WithUser has stored, or "" if clients are not told apart.
func UserOf(ctx context.Context) string {
	name, _ := ctx.Value(userKey{}).(string)
	return name
}
