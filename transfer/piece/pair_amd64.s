//go:build !purego

#include "textflag.h"

// Lane A has its state in X1 and X2, and 16 words of its message schedule in X3 to X6. Lane B has X7 and X8, and X9 to X12.
// SHA256RNDS2 takes its input from X0. X13 is scratch space, and X14 swaps bytes.

// LOAD reads four words of a block.
#define LOAD(from, w) \
	MOVOU  from, w; \
	PSHUFB X14, w

// EXTEND replaces the oldest four words of a schedule, w0, with the next four.
#define EXTEND(w0, w1, w2, w3) \
	SHA256MSG1 w1, w0;      \
	MOVO       w3, X13;     \
	PALIGNR    $4, w2, X13; \
	PADDD      X13, w0;     \
	SHA256MSG2 w3, w0

// ROUNDS runs four rounds of one lane, with the constants at offset k.
#define ROUNDS(k, w, abef, cdgh) \
	MOVOU       k(DX), X0;      \
	PADDD       w, X0;          \
	SHA256RNDS2 X0, abef, cdgh; \
	PSHUFD      $0x0e, X0, X0;  \
	SHA256RNDS2 X0, cdgh, abef

// EARLY runs four of the first 16 rounds in both lanes.
#define EARLY(k, a, b) \
	LOAD(k(SI), a);       \
	LOAD(k(DI), b);       \
	ROUNDS(k, a, X1, X2); \
	ROUNDS(k, b, X7, X8)

// LATE runs four of the other rounds in both lanes.
#define LATE(k, a0, a1, a2, a3, b0, b1, b2, b3) \
	EXTEND(a0, a1, a2, a3); \
	EXTEND(b0, b1, b2, b3); \
	ROUNDS(k, a0, X1, X2);  \
	ROUNDS(k, b0, X7, X8)

#define SIXTEEN(k0, k1, k2, k3) \
	LATE(k0, X3, X4, X5, X6, X9, X10, X11, X12); \
	LATE(k1, X4, X5, X6, X3, X10, X11, X12, X9); \
	LATE(k2, X5, X6, X3, X4, X11, X12, X9, X10); \
	LATE(k3, X6, X3, X4, X5, X12, X9, X10, X11)

// FINISH adds the state from before the block, and stores the sum in its place.
#define FINISH(saved, state) \
	MOVOU saved, X13; \
	PADDD X13, state; \
	MOVOU state, saved

// func blocksOfTwo(a, b *laneState, dataA, dataB *byte, blocks int, k *[64]uint32)
TEXT ·blocksOfTwo(SB), NOSPLIT, $0-48
	MOVQ   a+0(FP), AX
	MOVQ   b+8(FP), BX
	MOVQ   dataA+16(FP), SI
	MOVQ   dataB+24(FP), DI
	MOVQ   blocks+32(FP), CX
	MOVQ   k+40(FP), DX
	MOVQ   $0x0405060700010203, R8
	MOVQ   R8, X14
	MOVQ   $0x0c0d0e0f08090a0b, R8
	PINSRQ $1, R8, X14
	MOVOU  (AX), X1
	MOVOU  16(AX), X2
	MOVOU  (BX), X7
	MOVOU  16(BX), X8

block:
	EARLY(0, X3, X9)
	EARLY(16, X4, X10)
	EARLY(32, X5, X11)
	EARLY(48, X6, X12)
	SIXTEEN(64, 80, 96, 112)
	SIXTEEN(128, 144, 160, 176)
	SIXTEEN(192, 208, 224, 240)
	FINISH((AX), X1)
	FINISH(16(AX), X2)
	FINISH((BX), X7)
	FINISH(16(BX), X8)
	ADDQ $64, SI
	ADDQ $64, DI
	DECQ CX
	JNZ  block
	RET

// func extendedFeatures() uint32
TEXT ·extendedFeatures(SB), NOSPLIT, $0-4
	MOVL $7, AX
	XORL CX, CX
	CPUID
	MOVL BX, ret+0(FP)
	RET
