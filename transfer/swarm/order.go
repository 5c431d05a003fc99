package swarm

// An order groups the requestable pieces into buckets by the number of neighbours that have them. Adding, moving or
// removing a piece takes constant time.
type order struct {
	buckets [MaxNeighbours + 1][]int32
	at      []int32 // index of each piece in its bucket
	in      []int8  // bucket of each piece, or -1
	count   int
}

func newOrder(pieces int) *order {
	o := &order{at: make([]int32, pieces), in: make([]int8, pieces)}
	for i := range o.in {
		o.in[i] = -1
	}
	return o
}

func (o *order) has(piece int32) bool { return o.in[piece] >= 0 }

// add inserts a piece, which must not already be present. rarity is the number of neighbours that have it.
func (o *order) add(piece int32, rarity int) {
	o.at[piece] = int32(len(o.buckets[rarity]))
	o.in[piece] = int8(rarity)
	o.buckets[rarity] = append(o.buckets[rarity], piece)
	o.count++
}

// remove deletes a piece, which must be present.
func (o *order) remove(piece int32) {
	b := o.buckets[o.in[piece]]
	last := b[len(b)-1]
	b[o.at[piece]] = last
	o.at[last] = o.at[piece]
	o.buckets[o.in[piece]] = b[:len(b)-1]
	o.in[piece] = -1
	o.count--
}

func (o *order) move(piece int32, rarity int) {
	if int(o.in[piece]) == rarity {
		return
	}
	o.remove(piece)
	o.add(piece, rarity)
}
