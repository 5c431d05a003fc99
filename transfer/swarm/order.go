package swarm

// An order sorts the pieces that can be requested into buckets, by how many neighbours have them. Each change moves one
// piece in constant time.
type order struct {
	buckets [MaxNeighbours + 1][]int32
	at      []int32 // index of each piece in its bucket
	in      []int8  // bucket of each piece, -1 when it is in none
	count   int
}

// newOrder returns an empty order for a blob with this number of pieces.
func newOrder(pieces int) *order {
	o := &order{at: make([]int32, pieces), in: make([]int8, pieces)}
	for i := range o.in {
		o.in[i] = -1
	}
	return o
}

// has reports whether a piece is in a bucket, and so can be requested.
func (o *order) has(piece int32) bool { return o.in[piece] >= 0 }

// add puts a piece that is in no bucket into one. rarity is the number of neighbours that have the piece.
func (o *order) add(piece int32, rarity int) {
	o.at[piece] = int32(len(o.buckets[rarity]))
	o.in[piece] = int8(rarity)
	o.buckets[rarity] = append(o.buckets[rarity], piece)
	o.count++
}

// remove takes a piece out of its bucket. It must be in one.
func (o *order) remove(piece int32) {
	b := o.buckets[o.in[piece]]
	last := b[len(b)-1]
	b[o.at[piece]] = last
	o.at[last] = o.at[piece]
	o.buckets[o.in[piece]] = b[:len(b)-1]
	o.in[piece] = -1
	o.count--
}

// move puts a piece from its bucket into that for another number of neighbours.
func (o *order) move(piece int32, rarity int) {
	if int(o.in[piece]) == rarity {
		return
	}
	o.remove(piece)
	o.add(piece, rarity)
}
