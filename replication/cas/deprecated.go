package cas

// Pledge is the former name of [AcceptorState].
//
// Deprecated: Use AcceptorState.
type Pledge = AcceptorState

// Answer is the former name of [AcceptorState.Respond].
//
// Deprecated: Use Respond.
func (p *AcceptorState) Answer(m *Message, stored Record) (
	resp Message, next Record, needsSync bool) {
	return p.Respond(m, stored)
}

// Cover is the former name of [AcceptorState.MergeFrom].
//
// Deprecated: Use MergeFrom.
func (p *AcceptorState) Cover(o AcceptorState, last At) { p.MergeFrom(o, last) }
