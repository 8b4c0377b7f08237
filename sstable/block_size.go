package sstable

const (
	// smallBlockBytes is a lower bound. It is a little less than the size of two values of 1 KB.
	smallBlockBytes = 1984
	// sampleIntervalBytes is how much payload is written between two samples.
	sampleIntervalBytes = 256 << 10
	// maxExtraSpace is the share by which small blocks may enlarge a table.
	maxExtraSpace = 0.1
)

// blockSizer decides which blocks of a Writer are small; see WriterOptions.SmallBlocks.
//
// Each block is compressed on its own, so what its values have in common, such as the names of
// fields, is stored once for each block. Small blocks can thus cost anything from nothing to a
// third more space. The blockSizer measures that on samples, which are blocks of full size that it
// also compresses in halves. The zero value asks for a sample.
type blockSizer struct {
	whole, halves float64 // stored sizes of the samples, with more weight on recent ones
	sinceSample   int     // payload bytes
	smallBytes    int     // how many bytes after a sample go to small blocks
}

func (s *blockSizer) wantsSmall() bool { return s.sinceSample < s.smallBytes }

// observe is given the payload of each block, before it is compressed by c.
func (s *blockSizer) observe(c *compressor, b *blockWriter, payload []byte) {
	isDue := s.whole == 0 || s.sinceSample >= sampleIntervalBytes
	if !isDue || len(b.entries) <= 2 { // a small block has at least two entries too
		s.sinceSample = min(s.sinceSample+len(payload), sampleIntervalBytes)
		return
	}

	// A further block has its own header, trailer and separator.
	overhead := blockHeaderBytes + trailerBytes + 8 + 2*b.prefix
	whole := len(c.body(payload))
	halves := len(c.body(payload[:len(payload)/2]))
	halves += len(c.body(payload[len(payload)/2:])) + overhead

	s.whole = 0.75*s.whole + float64(whole)
	s.halves = 0.75*s.halves + float64(halves)
	s.sinceSample = 0
	s.smallBytes = 0
	if c.isWorthwhile(len(payload), whole) { // otherwise there is nothing to decode
		s.smallBytes = int(sampleIntervalBytes * smallShare(s.halves/s.whole-1))
	}
}

// smallShare returns the share of the data that goes to small blocks, if those take extraSpace more
// than large ones. The product of the two is at most maxExtraSpace. The share falls gradually, so
// that similar data gets similar speed.
func smallShare(extraSpace float64) float64 { return min(max(2-extraSpace/maxExtraSpace, 0), 1) }
