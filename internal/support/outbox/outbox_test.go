package outbox

import (
	"errors"
	"slices"
	"testing"
	"testing/synctest"
)

func TestOutboxSendsInOrderUntilClosed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := New[int]()
		var sent []int
		done := make(chan error, 1)
		go func() {
			done <- o.SendAll(t.Context(), func(m int) error {
				sent = append(sent, m)
				return nil
			})
		}()

		for i := range 3 {
			o.Put(i)
			synctest.Wait()
		}
		o.Put(3)
		o.Put(4)
		synctest.Wait()

		o.Close()
		o.Close()
		if err := <-done; !errors.Is(err, ErrClosed) {
			t.Errorf("SendAll() = %v; want ErrClosed", err)
		}
		if want := []int{0, 1, 2, 3, 4}; !slices.Equal(sent, want) {
			t.Errorf("sent %v; want %v", sent, want)
		}
	})
}

func TestOutboxClosesOnOverflow(t *testing.T) {
	o := New[int]()
	for i := range maxQueue + 1 {
		select {
		case <-o.closed:
			t.Fatalf("outbox closed after %d queued messages; want it to close after %d", i, maxQueue+1)
		default:
		}
		o.Put(i)
	}

	select {
	case <-o.closed:
	default:
		t.Errorf("outbox is still open after %d queued messages; want it closed", maxQueue+1)
	}
}
