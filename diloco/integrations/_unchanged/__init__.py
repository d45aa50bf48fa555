"""`diloco launch --trainer`: a script around Hugging Face's Trainer becomes a learner without being changed."""
