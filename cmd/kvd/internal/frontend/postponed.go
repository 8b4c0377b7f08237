package frontend

import (
	"slices"

	"kvd/cmd/kvd/internal/abandon"
)

// A pipeline can outlast the timeout of its client, which then closes the connection and goes on to
// write newer values. Package abandon says when commands have waited long enough to count as
// postponed, and tests their client with a few bytes of the unsent replies. This file supplies
// those bytes, and ends the session of a client that has gone.
//
// A postponed pipeline sends its replies between its steps, except for the last bytes. Those follow
// with the next replies, or before the session waits for input; see tcp.Conn.Await.

// beforeStep must precede each batch or other command, because it changes the reply buffer. It
// returns an error and sets IsClosing if the client has gone.
func (p *Pipeline[R]) beforeStep() error {
	p.offerReplies()
	if !p.Client.IsTestDue() {
		return nil
	}

	if p.Client.HasGone() || (p.Client.NeedsReplies() && p.sendReplies() != nil) {
		p.IsClosing = true
		return abandon.ErrAbandoned
	}
	return nil
}

// offerReplies lets the connection test its client while a step waits in the executor.
func (p *Pipeline[R]) offerReplies() {
	if len(*p.out) > 0 {
		p.hasOffered = true
		p.Offer(*p.out)
	}
}

// withdrawReplies ends the offer, and removes the bytes that have been sent from the buffer.
func (p *Pipeline[R]) withdrawReplies() {
	if p.hasOffered {
		p.hasOffered = false
		*p.out = slices.Delete(*p.out, 0, p.Client.Withdraw())
	}
}

// sendAllButProbes sends the replies, except for the bytes that the next test may need.
func (p *Pipeline[R]) sendAllButProbes() (err error) {
	var buf [abandon.ProbeBytes]byte
	end := max(len(*p.out)-len(buf), 0)
	kept := buf[:copy(buf[:], (*p.out)[end:])]
	*p.out, err = p.Send((*p.out)[:end])
	*p.out = append(*p.out, kept...)
	p.offerReplies()
	return err
}
