"""An order service that keeps selling through failures. Each module shows one pattern."""
