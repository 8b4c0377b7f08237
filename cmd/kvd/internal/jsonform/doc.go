// Package jsonform defines the JSON forms that the commands and the HTTP front end share: a pair, a
// key with its siblings, a transaction with its result, and the lines of a change feed.
//
// Each form has a Go type for encoding/json. A [JSONWriter] writes the same text in constant
// memory. [ParseRecord] and [ParseTxn] are stricter than encoding/json: they reject unknown and
// repeated fields, and text that it would alter.
package jsonform
