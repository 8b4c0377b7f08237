// Package sequence orders concurrent commits. A commit takes its sequence numbers under the
// [Mutex], inserts its entries without it, and then passes the numbers to the [Publisher], which
// makes commits visible to readers in the order of their numbers. Both are tuned for critical
// sections of well under a microsecond, and therefore retry briefly before they park a goroutine.
package sequence
